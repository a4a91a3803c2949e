"""Hands the transactions of ATOMIC_REQUESTS over to a decorated handler.

Django can only exempt a whole view, and the other methods of a class must keep their transaction. So ``dispatch`` and
the authentication classes run in Django's transaction. If they have only read, it ends before the handler. Otherwise
the handler's block continues it. Only PostgreSQL can prepare a transaction that has already begun.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from django.db import Error, connections

from raftcoord.databases import registry
from raftcoord.django import effects
from raftcoord.errors import LocalProtocolError

_OFFERED_ATTRIBUTE: Final = "_raftcoord_is_offered"
"""The attribute that marks a request's Atomic as available for raftcoord's block to continue."""
OUTER_ATTRIBUTE: Final = "_raftcoord_get_outer"
"""The attribute of the default connection that returns the request's OuterTransaction (outer.py)."""


def get_outer_transaction() -> Any:
    """Return the OuterTransaction of this thread's request, or None."""
    return getattr(connections["default"], OUTER_ATTRIBUTE, lambda: None)()


def end_outer_transaction() -> None:
    """Let a decorator above a view's ``@atomic`` open its own outermost block."""
    if (outer := get_outer_transaction()) is not None:
        outer.end_early()


def can_join(alias: str) -> bool:
    """Return whether a block can continue a transaction that has already begun on ``alias``."""
    return any(each.joins and each.django == connections[alias].vendor for each in registry.DATABASES)


def has_work(wrapper: Any, block: Any) -> bool:
    """Return whether the open Atomic ``block`` has on_commit hooks, or may have done more than read."""
    savepoints = set(wrapper.savepoint_ids)  # a TestCase keeps the hooks of earlier requests
    return any(savepoints <= sids for sids, *_ in wrapper.run_on_commit) or effects.has_effects(wrapper, block)


def watch_requests(**_: Any) -> None:
    """Handle ``request_started`` by watching ATOMIC_REQUESTS connections for statements that do more than read."""
    for alias, entry in connections.settings.items():
        if entry["ATOMIC_REQUESTS"]:
            effects.install_tracker(connections[alias])


@contextmanager
def hand_over_transactions(blocks: Mapping[str, Any], *, can_be_savepoint: bool) -> Iterator[bool]:
    """Hand the transactions that ATOMIC_REQUESTS opened over to a handler decorated with ``atomic``.

    ``blocks`` maps each alias to the request's Atomic. Yields True if the handler continues a transaction that already
    contains work other than reads.

    If a transaction cannot be handed over, raises LocalProtocolError. With ``can_be_savepoint``, it yields False
    instead.
    """
    used = [alias for alias, block in blocks.items() if has_work(connections[alias], block)]
    if unfit := [alias for alias in used if not can_join(alias)]:
        if not can_be_savepoint:
            raise LocalProtocolError(
                "the handler did not run, because the request has already written or locked rows in "
                f'DATABASES["{unfit[0]}"]. In this database, raftcoord cannot join the transaction that '
                "ATOMIC_REQUESTS started. To include the earlier work, put @atomic on dispatch(), or pass atomic to "
                "django-ninja's decorate_view. To commit the earlier work separately, use "
                "transaction.non_atomic_requests"
            )
        yield False
        return
    with ExitStack() as stack:
        for alias, block in blocks.items():
            stack.callback(_reenter_block, connections[alias], block)
            if alias in used:
                stack.enter_context(offer({alias: block}))
            else:
                block.__exit__(None, None, None)
            stack.callback(effects.clear_effects, block)
        yield bool(used)


@contextmanager
def offer(blocks: Mapping[str, Any]) -> Iterator[None]:
    """Let raftcoord's next block continue these Atomic objects, which are keyed by alias."""
    with ExitStack() as stack:
        for alias, block in blocks.items():
            setattr(block, _OFFERED_ATTRIBUTE, True)
            stack.callback(_roll_back_if_unclaimed, connections[alias])
        yield


def _reenter_block(wrapper: Any, block: Any) -> None:
    """Re-enter the request's Atomic, so that Django can exit it after the view.

    A database error only marks the connection as lost, so that an outage does not replace the handler's response.
    """
    try:
        block.__enter__()
    except Error:
        wrapper.close()
        # This is Django's own state for a connection that was lost inside a block. Later queries fail.
        wrapper.in_atomic_block = wrapper.closed_in_transaction = wrapper.needs_rollback = True
        wrapper.atomic_blocks.append(block)


def is_offered(block: Any) -> bool:
    """Return whether raftcoord's next block will continue this Atomic."""
    return hasattr(block, _OFFERED_ATTRIBUTE)


def claim_block(wrapper: Any) -> Any:
    """Claim and return the Atomic offered on this connection, or None. The caller must exit it."""
    return next((block for block in wrapper.atomic_blocks[-1:] if vars(block).pop(_OFFERED_ATTRIBUTE, False)), None)


def _roll_back_if_unclaimed(wrapper: Any) -> None:
    """Roll back the request's earlier writes if the handler did not take over the transaction.

    This happens when the request is refused or a stored response is replayed, because the handler then does not run.
    """
    if (block := claim_block(wrapper)) is not None:
        block.__exit__(Exception, Exception(), None)

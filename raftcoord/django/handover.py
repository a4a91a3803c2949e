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


def _has_work(wrapper: Any, block: Any) -> bool:
    savepoints = set(wrapper.savepoint_ids)  # a TestCase keeps the hooks of earlier requests
    return any(savepoints <= sids for sids, *_ in wrapper.run_on_commit) or effects.has_effects(wrapper, block)


def watch_requests(**_: Any) -> None:
    """Handle ``request_started`` by watching ATOMIC_REQUESTS connections for statements that do more than read."""
    for alias, entry in connections.settings.items():
        if entry["ATOMIC_REQUESTS"]:
            effects.install_tracker(connections[alias])
            effects.pop_request_effects(connections[alias])


@contextmanager
def hand_over_transactions(blocks: Mapping[str, Any], *, can_be_savepoint: bool) -> Iterator[bool]:
    """Hand the transactions that ATOMIC_REQUESTS opened over to a handler decorated with ``atomic``.

    ``blocks`` maps each alias to the request's Atomic. Yields True if the handler continues a transaction that already
    contains work other than reads.

    If a transaction cannot be handed over, raises LocalProtocolError. With ``can_be_savepoint``, it yields False
    instead.
    """
    used = [alias for alias, block in blocks.items() if _has_work(connections[alias], block)]
    vendors = [each.django for each in registry.DATABASES if each.joins]
    if unfit := [alias for alias in used if connections[alias].vendor not in vendors]:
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
                setattr(block, _OFFERED_ATTRIBUTE, True)
                stack.callback(_roll_back_if_unclaimed, connections[alias])
            else:
                block.__exit__(None, None, None)
            stack.callback(effects.clear_effects, block)
        yield bool(used)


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

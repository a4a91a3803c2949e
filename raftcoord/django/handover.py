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

_IS_OFFERED: Final = "_raftcoord_is_offered"
"""An attribute of Django's Atomic, which is a new object for each request."""


def _has_work(wrapper: Any, block: Any) -> bool:
    savepoints = set(wrapper.savepoint_ids)  # a TestCase keeps the hooks of earlier requests
    return any(savepoints <= sids for sids, *_ in wrapper.run_on_commit) or effects.has_effects(wrapper, block)


def watch_requests(**_: Any) -> None:
    """For the signal ``request_started``: detect the statements that do more than read."""
    for alias, entry in connections.settings.items():
        if entry["ATOMIC_REQUESTS"]:
            effects.watch(connections[alias])


@contextmanager
def handing_over(blocks: Mapping[str, Any], *, can_be_savepoint: bool) -> Iterator[bool]:
    """Surround a handler. Yields whether its block continues earlier work. Raises LocalProtocolError.

    ``blocks``: the request's Atomic for each alias. ``can_be_savepoint``: the handler also works inside that Atomic.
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
            stack.callback(_enter_again, connections[alias], block)
            if alias in used:
                setattr(block, _IS_OFFERED, True)
                stack.callback(_roll_back_unless_taken, connections[alias])
            else:
                block.__exit__(None, None, None)
            stack.callback(effects.forget, block)
        yield bool(used)


def _enter_again(wrapper: Any, block: Any) -> None:
    """Django leaves the block after the view. An outage at this point must not replace the handler's response."""
    try:
        block.__enter__()
    except Error:
        wrapper.close()
        # This is Django's own state for a connection that was lost inside a block. Later queries fail.
        wrapper.in_atomic_block = wrapper.closed_in_transaction = wrapper.needs_rollback = True
        wrapper.atomic_blocks.append(block)


def is_offered(block: Any) -> bool:
    """Whether the next block of raftcoord continues this Atomic."""
    return hasattr(block, _IS_OFFERED)


def take(wrapper: Any) -> Any:
    """The Atomic to continue on this connection, or None. The caller must leave it."""
    return next((block for block in wrapper.atomic_blocks[-1:] if vars(block).pop(_IS_OFFERED, False)), None)


def _roll_back_unless_taken(wrapper: Any) -> None:
    """The request was refused or has a stored response, so its earlier writes must not be committed."""
    if (block := take(wrapper)) is not None:
        block.__exit__(Exception, Exception(), None)

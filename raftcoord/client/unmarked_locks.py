"""Kept locks without a mark in the ledger: those of a batch (txn/joined/locks.py), and all below cluster version 7.

An unmarked lock excludes its own transaction too. A joined function that acquires it again therefore reuses the ticket.
These rules apply to each ticket separately, so the version can be raised while a function holds or awaits locks.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final, Protocol

from raftcoord.api import operations
from raftcoord.client.txn.joined.locks import KeptLock, LockUse
from raftcoord.client.txn.locks import LockOwner
from raftcoord.core.tables.version import KEPT_LOCKS_VERSION
from raftcoord.errors import LocalProtocolError

_DESCRIBE_MEMBER: Final = replace(operations.NODE, any_cluster=False)


class _Lock(KeptLock, Protocol):
    """The state of an AsyncLock that moves with its ticket."""

    _use: LockUse
    _lease: Any
    _flow: LockOwner
    _number: int
    _token: int
    _until: float
    _why: str
    _pid: int
    _is_ticket_shared: bool

    def _release_kept(self) -> None: ...

    def _mark_if_unused(self) -> None: ...


class MarkSupport:
    """Detects whether the cluster can mark locks. Below that cluster version, the client sends no marks."""

    def __init__(self, ask: Callable[..., Awaitable[Any]]) -> None:
        self._ask = ask
        self.is_confirmed = False

    async def check(self, timeout_s: float) -> bool:
        """Return whether the cluster supports marks. Only a positive result is cached."""
        if not self.is_confirmed:
            status = await self._ask(_DESCRIBE_MEMBER, timeout=timeout_s)
            self.is_confirmed |= status.get("cluster_version", 0) >= KEPT_LOCKS_VERSION
        return self.is_confirmed


def must_hand_over(use: LockUse) -> bool:
    """Return whether another task of the function waits for this lock, and could not pass it if it were kept."""
    return any(
        other.names & use.names and not (use.is_marked and other.txid == use.joined_txid)
        for each in tuple(use.transactions)
        for other in each.list_waiting()
    )


def reuse_kept(lock: _Lock) -> None:
    """Use the overlapping unmarked locks that the joined function keeps. Releasing them could lose an update.

    Only the missing names are then requested. If none is missing, ``lock`` takes over an earlier ticket.
    """
    use = lock._use
    found = _take_reusable(lock)
    if not found:
        return
    missing = use.names.difference(*(each._use.names for each in found))
    first = found[0]._use
    if not missing and first.is_deferred and first.names - use.names and not first.borrowed_names:
        found[0]._mark_if_unused()  # an inner block or a call may need the ticket's other names
        for each in found:
            each._use.finish(each, False, waits=False)
        reuse_kept(lock)
        return
    is_upgrade = not lock._is_ticket_shared and any(each._is_ticket_shared for each in found)
    if is_upgrade or (not missing and found[0]._lease is not lock._lease):
        names = use.names
        _borrow(use, missing, found)
        raise _make_refusal(names, is_enclosed=any(each._use.is_deferred for each in found))
    if missing:
        _borrow(use, missing, found)
    else:
        _borrow(use, first.names, found[1:])
        _take_over_ticket(lock, found[0])


def _take_reusable(lock: _Lock) -> list[_Lock]:
    """Take the kept locks that ``lock`` can reuse from their transaction. The one with the highest token is first."""
    use = lock._use
    # Only the highest token exceeds those of the earlier holders of all names.
    found: list[_Lock] = sorted(use.take_kept(partial(_is_reusable, lock)), key=lambda each: -each._token)
    for lost in [each for each in found if each.lost]:
        found.remove(lost)
        lost._release_kept()
    for each in found:
        each._use.is_reused = True
        if each._use.is_deferred and each._flow is not use.owner:
            each._flow.reset()  # the ticket's task may have to wait for this block, which is not a deadlock
    return found


def _is_reusable(lock: _Lock, kept: _Lock) -> bool:
    use = lock._use
    if kept._use.is_marked or use.names.isdisjoint(kept._use.names):
        return False
    if not kept._use.is_deferred:
        return True
    # A ticket cannot be marked while a block relies on it, and even another thread's block may be waiting for this
    # one. So wait for the mark only if reusing the ticket would be refused.
    owners = [other.owner for other in kept._use.borrowers if not other.is_over]
    is_upgrade = kept._is_ticket_shared > lock._is_ticket_shared
    can_mark = not owners or (use.owner not in owners and (is_upgrade or use.names <= kept._use.names))
    if can_mark and (kept._lease is not lock._lease or is_upgrade):
        kept._mark_if_unused()
        return False
    return use.names.isdisjoint(kept._use.borrowed_names)


def _borrow(use: LockUse, own_names: frozenset[str], lenders: list[_Lock]) -> None:
    """Limit ``use`` to ``own_names``. It relies on ``lenders`` for the others, and their transaction keeps them."""
    use.names = own_names
    for each in lenders:
        each._use.borrowers = [use, *(other for other in each._use.borrowers if not other.is_over)]
        each._use.finish(each, False, waits=False)


def _take_over_ticket(lock: _Lock, kept: _Lock) -> None:
    lock._use.borrowers, kept._use.is_deferred = kept._use.borrowers, False
    lock._number, lock._token, lock._until, lock._flow = kept._number, kept._token, kept._until, kept._flow
    lock._why, lock._pid, lock._is_ticket_shared = "", kept._pid, kept._is_ticket_shared
    lock._lease.move_ticket(lock._number, lock)


def _make_refusal(names: frozenset[str], *, is_enclosed: bool) -> LocalProtocolError:
    listed = ", ".join(sorted(names))
    if is_enclosed:
        return LocalProtocolError(
            f"this joined function keeps its earlier lock on {listed} together with that of an enclosing block, so it "
            "cannot acquire it exclusively after shared, or with another ttl. Use the same options both times"
        )
    return LocalProtocolError(
        f"this joined function keeps its earlier lock on {listed} until its caller's commit. Below "
        f"cluster version {KEPT_LOCKS_VERSION}, it cannot acquire it exclusively after shared, or with another "
        "ttl. Use the same options both times, or run `raftcoord upgrade`"
    )

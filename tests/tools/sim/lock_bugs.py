"""Injected bugs in locks."""

from __future__ import annotations

from typing import Any

from raftcoord.api.payloads import payload_with_token
from raftcoord.client.locks import AsyncLock
from raftcoord.core.tables.decisions import Decide, Decisions
from raftcoord.core.tables.locks import Expire, LockTable
from raftcoord.node import transactions
from raftcoord.node.lock_queue import LockQueue
from raftcoord.node.locks import LeaseExpiry
from raftcoord.tools.sim.models import LocksModel
from raftcoord.types import TicketState
from tests.consensus.injected_bugs import Plant, replacing

_propose = LeaseExpiry._propose


def _by_its_own_clock(self: Any, command: Any) -> None:
    """Expire leases on the leader only, without replicating the command."""
    replica = self._replica
    if isinstance(command, Expire):
        replica.ledger.apply(command, replica.term, replica.applied_index)
    else:
        _propose(self, command)


def _counted_here(self: Any, index: int) -> int:
    """Number tokens with a counter that restarts with the process."""
    self.number = self.pending.fields["lock_number"] = getattr(self, "_counted", 0) + 1
    self._counted = self.number
    return int(self.number)


_wait = LockQueue._wait


def _only_the_first_leader(self: Any, key: Any, *how: Any) -> None:
    """Stop notifying waiters after the first term, so that they wait until their request times out."""
    _wait(self, key, *how)
    if self._replica.term > 1:
        self._waiting.pop(key, None)


def _whom_this_node_likes(self: LockTable, circle: set[int], index: int) -> None:
    """Choose the deadlock victim differently on each node."""
    victim = sorted(circle)[id(self) // 16 % len(circle)]
    self._lose(self._waiting(victim), TicketState.DEADLOCK, "deadlock", index)


def _after_half_of_its_time(self: Any) -> None:
    """Expire leases after half of their TTL."""
    leases = self._replica.ledger[LockTable].leases
    whole = dict(leases)
    leases.update((name, lease._replace(ttl_ms=lease.ttl_ms // 2)) for name, lease in whole.items())
    _look(self)
    leases.update((name, whole[name]) for name in leases)


_look = LeaseExpiry._look


def _at_once(self: Any, locks: Any) -> None:
    connected = (branch for branch in self._request.payloads if self._owner.sessions.pick(branch))
    self.start(frozenset(connected))


def _as_the_renewing_task_says(self: Any) -> bool:
    """Rely on the renewal task to detect a lost lock, although that task may be suspended too."""
    return bool(self._token) and bool(self._why)


def _from_its_answer(self: Any, sent_at: float) -> None:
    _renewed(self, self._locking.now())


_renewed = AsyncLock.renewed


def _with_no_token(payload: Any, token: int) -> Any:
    return payload_with_token(payload, 0)


PLANTS: dict[str, Plant] = {
    "a lease ends by the leader's clock": replacing((LeaseExpiry, "_propose", _by_its_own_clock)),
    "a token is not from the log": replacing((LockTable, "_next", _counted_here)),
    "who waits is forgotten when the leader changes": replacing((LockQueue, "_wait", _only_the_first_leader)),
    "each node has a victim of its own": replacing((LockTable, "_end_deadlock", _whom_this_node_likes)),
    "a participant is given no token": replacing((transactions, "payload_with_token", _with_no_token)),
}

AMONG_PROGRAMS: dict[str, Plant] = {
    "a program does not look at its clock": replacing((AsyncLock, "lost", property(_as_the_renewing_task_says))),
    "a lease counts from the answer to its renewal": replacing((AsyncLock, "renewed", _from_its_answer)),
    "a lease ends after half of its time": replacing((LeaseExpiry, "_look", _after_half_of_its_time)),
    "a transaction does not wait for its locks": replacing((transactions.RunningTransaction, "await_locks", _at_once)),
}


def _no_longer_than_undecided(self: LockTable, rule: Any, command: Any, term: int, index: int) -> Any:
    result = _apply_and_release(self, rule, command, term, index)
    for txid in tuple(self.transactions) if isinstance(command, Decide) else ():
        if self.ledger[Decisions].open_decision(txid) is not None:
            self._end_tickets(str(txid), list(self._of_lease[str(txid)]), index)
    return result


def _no_longer_than_undecided_in_the_model(self: LocksModel) -> None:
    self._keep([ticket for ticket in self.tickets if ticket.txid is None or not self._is_decided(ticket.txid)])


def _ends_like_a_programs(self: Any, command: Any) -> None:
    """Expire a transaction's lease instead of aborting the transaction."""
    if isinstance(command, Decide):
        lease = self._replica.ledger[LockTable].transactions[command.txid]
        command = Expire(((lease.id, lease.renewed),))
    _propose(self, command)


def _also_when_it_is_decided(self: LockTable, command: Any) -> bool:
    return command.lease not in self.leases if command.branches is not None else _may_take(self, command)


_apply_and_release, _may_take, _propose = LockTable.apply_and_release, LockTable._may_take, LeaseExpiry._propose

# Each bug changes the model too. Otherwise the comparison of table and model would find it first.
TRANSACTIONS: dict[str, tuple[int, Plant]] = {
    "the locks of a transaction are free when it is decided": (
        8,
        replacing(
            (LockTable, "apply_and_release", _no_longer_than_undecided),
            (LocksModel, "_end_transactions", _no_longer_than_undecided_in_the_model),
        ),
    ),
    "the locks of a transaction are free when its time is up": (
        15,
        replacing(
            (LeaseExpiry, "_propose", _ends_like_a_programs),
            (LockTable, "_of_program", lambda self, lease: self.leases.get(lease)),
            (LocksModel, "_is_transaction", lambda self, lease: False),
        ),
    ),
    "what is decided takes locks": (30, replacing((LockTable, "_may_take", _also_when_it_is_decided))),
}
"""Each bug with a seed that finds it.

missed_bugs.py has a fourth: an abort on behalf of a dead coordinator is not delivered.
"""

"""Injected bugs in locks."""

from collections.abc import Callable
from copy import copy
from typing import Any

from raftcoord.api.payloads import substitute_fencing_token
from raftcoord.client.locks import AsyncLock
from raftcoord.core.tables.decisions import Decide, Decisions
from raftcoord.core.tables.locks import Expire, LockTable, Ticket, _LockQueue
from raftcoord.node.locks.handlers import LeaseExpiry
from raftcoord.node.locks.queue import LockQueue
from raftcoord.node.transactions import running
from raftcoord.tools.sim.checks.models import LocksModel
from raftcoord.types import TicketState
from tests.consensus.injected_bugs import Plant, replacing

_propose = LeaseExpiry._propose


def _expire_without_replication(self: Any, command: Any) -> None:
    """Expire leases on the leader only, without replicating the command."""
    replica = self._replica
    if isinstance(command, Expire):
        replica.ledger.apply(command, replica.term, replica.applied_index)
    else:
        _propose(self, command)


def _use_local_counter(self: Any, index: int) -> int:
    """Number tokens with a counter that restarts with the process."""
    self.number = self.pending.fields["lock_number"] = getattr(self, "_counted", 0) + 1
    self._counted = self.number
    return int(self.number)


_wait = LockQueue._wait


def _drop_waiters_after_first_term(self: Any, key: Any, *how: Any) -> None:
    """Stop notifying waiters after the first term, so that they wait until their request times out."""
    _wait(self, key, *how)
    if self._replica.term > 1:
        self._waiting.pop(key, None)


def _pick_arbitrary_victim(self: LockTable, circle: set[int], index: int) -> None:
    """Choose the deadlock victim differently on each node."""
    victim = sorted(circle)[id(self) // 16 % len(circle)]
    self._revoke(self._waiting_tickets(victim), TicketState.DEADLOCK, "deadlock", index)


def _expire_at_half_ttl(self: Any) -> None:
    """Expire leases after half of their TTL."""
    leases = self._replica.ledger[LockTable].leases
    whole = dict(leases)
    leases.update((name, lease._replace(ttl_ms=lease.ttl_ms // 2)) for name, lease in whole.items())
    _look(self)
    leases.update((name, whole[name]) for name in leases)


_look = LeaseExpiry._check_leases


def _skip_lock_wait(self: Any, locks: Any) -> None:
    self._start()


def _is_lost_ignoring_clock(self: Any) -> bool:
    """Rely on the renewal task to detect a lost lock, although that task may be suspended too."""
    return bool(self._token) and bool(self._why)


def _renew_from_response_time(self: Any, sent_at: float) -> None:
    _renewed(self, self._locking.now())


_renewed = AsyncLock.renewed


def _omit_token(payload: Any, token: int) -> Any:
    return substitute_fencing_token(payload, 0)


PLANTS: dict[str, Plant] = {
    "a lease ends by the leader's clock": replacing((LeaseExpiry, "_propose", _expire_without_replication)),
    "a token is not from the log": replacing((LockTable, "_next_sequence_number", _use_local_counter)),
    "who waits is forgotten when the leader changes": replacing((LockQueue, "_wait", _drop_waiters_after_first_term)),
    "each node has a victim of its own": replacing((LockTable, "_end_deadlock", _pick_arbitrary_victim)),
    "a participant is given no token": replacing((running, "substitute_fencing_token", _omit_token)),
}

AMONG_PROGRAMS: dict[str, Plant] = {
    "a program does not look at its clock": replacing((AsyncLock, "lost", property(_is_lost_ignoring_clock))),
    "a lease counts from the answer to its renewal": replacing((AsyncLock, "renewed", _renew_from_response_time)),
    "a lease ends after half of its time": replacing((LeaseExpiry, "_check_leases", _expire_at_half_ttl)),
    "a transaction does not wait for its locks": replacing(
        (running.RunningTransaction, "_take_locks", _skip_lock_wait)
    ),
}


def _no_longer_than_undecided(self: LockTable, rule: Any, command: Any, term: int, index: int) -> Any:
    result = _apply_and_release(self, rule, command, term, index)
    for txid in tuple(self.transactions) if isinstance(command, Decide) else ():
        if self.ledger[Decisions].open_decision(txid) is not None:
            self._end_tickets(str(txid), list(self._by_lease[str(txid)]), index)
    return result


def _no_longer_than_undecided_in_the_model(self: LocksModel) -> None:
    self._retain_tickets(
        [ticket for ticket in self.tickets if ticket.txid is None or not self._is_decided(ticket.txid)]
    )


def _expire_instead_of_abort(self: Any, command: Any) -> None:
    """Expire a transaction's lease instead of aborting the transaction."""
    if isinstance(command, Decide):
        lease = self._replica.ledger[LockTable].transactions[command.txid]
        command = Expire(((lease.id, lease.renewed),))
    _propose(self, command)


def _allow_decided_transaction(self: LockTable, command: Any) -> bool:
    return command.lease not in self.leases if command.branches is not None else _may_take(self, command)


_apply_and_release, _may_take, _propose = LockTable.apply_and_release, LockTable._can_add_ticket, LeaseExpiry._propose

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
            (LeaseExpiry, "_propose", _expire_instead_of_abort),
            (LockTable, "_program_lease", lambda self, lease: self.leases.get(lease)),
            (LocksModel, "_is_transaction", lambda self, lease: False),
        ),
    ),
    "what is decided takes locks": (82, replacing((LockTable, "_can_add_ticket", _allow_decided_transaction))),
}
"""Each bug with a seed that finds it.

missed_bugs.py has a fourth: an abort on behalf of a dead coordinator is not delivered.
"""


def _change_who_passes(own: Callable[[Ticket, Ticket], bool]) -> Plant:
    """Let a waiter pass the holders that ``own(waiter, holder)`` selects. Only the programs can detect the result."""

    def blockers(self: _LockQueue, waiter: Ticket, tickets: dict[int, Ticket], *, nearest: bool) -> list[int]:
        holders = [tickets[since] for since in self.held_exclusive + self.held_shared]
        passed = [each.since for each in holders if waiter.txid and own(waiter, each)]
        view = copy(self)
        view.kept = {waiter.txid: passed} if passed else {}
        return list(_blockers(view, waiter, tickets, nearest=nearest))

    return replacing((_LockQueue, "blockers", blockers), (LocksModel, "find_difference", lambda *_: None))


_blockers = _LockQueue.blockers

pass_running_block = _change_who_passes(lambda waiter, holder: holder.txid == waiter.txid)
pass_any_kept_lock = _change_who_passes(lambda waiter, holder: holder.is_kept)

AMONG_PROGRAMS["a request passes a running block of its transaction"] = pass_running_block
AMONG_PROGRAMS["a request passes a lock that another transaction keeps"] = pass_any_kept_lock

"""The leader expires unrenewed leases through the log, and never early. A new leader restarts their timers."""

from collections.abc import Callable
from typing import Any

from raftcoord._internal.env import Env
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.locks import Acquire, Expire, LockTable, Release, Renew
from raftcoord.core.tables.lost_range import LostRange
from raftcoord.core.tables.table import TableContent
from raftcoord.core.tables.version import NEWEST
from raftcoord.limits import NodeBounds
from raftcoord.node.locks.handlers import LeaseExpiry
from raftcoord.types import TxId, Verdict

LEASE = "a1" * 16
TTL_S = 2.0


class Leader:
    """A fake ReplicatedLedger and TimerQueue with a manual clock. Commands in ``proposed`` are not applied."""

    def __init__(self) -> None:
        self.ledger = Ledger({"version": TableContent({"version": NEWEST})})
        self.is_leader = True
        self.term = 1
        self.proposed: list[Any] = []
        self.now = 100.0
        self._ring: Callable[[], None]
        self.index = 10
        self.apply(Acquire(LEASE, 1, "worker", int(TTL_S * 1000), ("a",), False, 1, 0))
        LeaseExpiry(self, self, Env.real(), NodeBounds()).start()  # type: ignore[arg-type]

    def apply(self, command: Any) -> None:
        self.index += 1
        self.ledger.apply(command, self.term, self.index)

    def propose(self, command: Any, deadline: float, done: Any) -> None:
        self.proposed.append(command)

    def time(self) -> float:
        return self.now

    def call_after(self, delay_ms: float, ring: Callable[[], None]) -> None:
        self._ring = ring

    def passes(self, seconds: float) -> None:
        """Advance the clock, running the periodic checks."""
        for _ in range(round(seconds * 4)):
            self.now += 0.25
            self._ring()

    def stands_still(self, seconds: float) -> None:
        self.now += seconds
        self._ring()


def test_unrenewed_lease_expires_through_log() -> None:
    leader = Leader()
    leader.passes(TTL_S)
    assert not leader.proposed
    leader.passes(0.5)
    assert len(leader.ledger[LockTable]) == 1
    assert type(leader.proposed[0]) is Expire
    leader.apply(leader.proposed[0])
    assert not len(leader.ledger[LockTable])


def test_renewal_resets_lease_timer() -> None:
    leader = Leader()
    for _ in range(5):
        leader.passes(TTL_S - 0.25)
        leader.apply(Renew(LEASE, 2, (1,)))
    assert not leader.proposed


def test_new_leader_resets_lease_timers() -> None:
    leader = Leader()
    leader.passes(TTL_S - 0.25)
    leader.is_leader = False
    leader.passes(2 * TTL_S)
    leader.is_leader, leader.term = True, 2
    leader.passes(TTL_S)
    assert not leader.proposed
    leader.passes(0.5)
    assert leader.proposed


def test_transaction_with_expired_lease_aborts_but_keeps_its_locks() -> None:
    """The lease remains until the participants have received the abort. Decided transactions are not affected."""
    leader, txid = Leader(), TxId.new()
    leader.apply(Acquire(str(txid), 1, "shop", int(TTL_S * 1000), ("b",), False, 1, 0, branches=("bank",)))
    leader.apply(Release(LEASE, (1,)))
    leader.passes(TTL_S)
    assert not leader.proposed
    leader.passes(0.5)
    abort = leader.proposed[0]
    assert (type(abort), abort.txid, abort.verdict) == (Decide, txid, Verdict.ABORT)
    leader.apply(abort)
    assert len(leader.ledger[LockTable]) == 1
    leader.proposed.clear()
    leader.passes(2 * TTL_S)
    assert not leader.proposed


def test_lease_expiry_does_not_abort_if_decision_may_be_lost() -> None:
    leader, txid = Leader(), TxId.new()
    leader.apply(Acquire(str(txid), 1, "shop", int(TTL_S * 1000), ("b",), False, 1, 0, branches=("bank",)))
    leader.apply(Release(LEASE, (1,)))
    rows = list(leader.ledger.take_changes()["locks"].puts.values())
    gap = TableContent({"gap": LostRange(1, txid.ms, txid.ms + 1)})
    leader.ledger = Ledger({"version": TableContent({"version": NEWEST}), "locks": TableContent(rows=rows), "gap": gap})
    leader.passes(2 * TTL_S)
    assert not leader.proposed


def test_leader_stall_does_not_expire_leases() -> None:
    """Renewals were waiting while the leader was suspended."""
    leader = Leader()
    leader.passes(TTL_S / 2)
    leader.stands_still(60)
    assert not leader.proposed
    leader.passes(TTL_S)
    assert leader.proposed

"""The audit log outlives the horizon and is bounded in size."""

import pytest

from raftcoord import limits
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.audit_log import AuditEntry, AuditLog
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.table import TableChange, TableContent
from raftcoord.core.tables.version import NEWEST
from raftcoord.types import TxId

FOUNDED = {"version": TableContent({"version": NEWEST})}


def act(ms: int) -> AuditEntry:
    return AuditEntry(TxId.new(ms, bytes(10)), "ann", f"act {ms}", "she had to")


def test_entry_is_recorded_once_and_outlives_horizon() -> None:
    ledger = Ledger(FOUNDED)
    for command in (act(1), act(2), act(1), AdvanceHorizon(1000)):
        ledger.apply(command, 1, 1)
    assert list(ledger[AuditLog].iter_newest_first()) == [act(2), act(1)]


def test_entry_is_ignored_at_old_cluster_version() -> None:
    ledger = Ledger()
    assert not ledger.apply(act(1), 1, 1).changed
    assert not ledger.take_changes().get("acts", TableChange()).puts


def test_oldest_entry_is_dropped_at_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ACTS_MAX", 3)
    ledger, stored = Ledger(FOUNDED), {}
    for ms in (1, 2, 3, 5, 4, 1):
        ledger.apply(act(ms), 1, 1)
        change = ledger.take_changes().get("acts", TableChange())
        for gone in change.deletes:
            del stored[gone]
        stored |= change.puts
        assert set(stored.values()) == set(ledger[AuditLog].iter_newest_first())
    assert list(ledger[AuditLog].iter_newest_first()) == [act(5), act(4), act(3)]
    assert list(Ledger({"acts": TableContent({}, tuple(stored.values()))})[AuditLog].iter_newest_first()) == [
        act(5),
        act(4),
        act(3),
    ]

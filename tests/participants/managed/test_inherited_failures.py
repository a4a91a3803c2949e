"""An instance that inherits many failing confirms, as after a restart, serves new transactions first."""

import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit, Prepare


class Orders(DatabaseParticipant):
    def __init__(self, path: Path) -> None:
        super().__init__("orders", f"sqlite:///{path}")
        self.calls: list[str] = []

    def reserve(self, db: Any, order: str) -> None:
        self.calls.append(f"reserve {order}")

    def confirm(self, db: Any, order: str) -> None:
        self.calls.append(f"confirm {order}")
        if order == "broken":
            raise KeyError(order)

    def cancel(self, db: Any, order: str) -> None:
        pass


def test_new_transactions_overtake_untried_failures(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.participants.managed.participant._NEWEST_FIRST_S", 600, raising=False)
    now_ms = int(time.time() * 1000)
    first, *others = [TxId.new(now_ms - 1000) for _ in range(5)]
    healthy = TxId.new(now_ms)
    with closing(Orders(tmp_path / "orders.db")) as orders:
        for txid in (first, *others):
            orders.prepare(txid, "broken")
        orders.prepare(healthy, "healthy")
        orders.run([Commit(first)])
        orders.calls.clear()
        orders.run([*map(Commit, others), Commit(healthy), Prepare(TxId.new(), "new", now_ms + 600_000)])
        assert orders.calls[:2] == ["reserve new", "confirm healthy"]


def test_own_branches_keep_their_order_after_a_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.participants.managed.participant._NEWEST_FIRST_S", 600)
    now_ms = int(time.time() * 1000)
    broken, first, second, third = [
        Prepare(TxId.new(now_ms + at), order, now_ms + 600_000) for at, order in enumerate(["broken", "1", "2", "3"])
    ]
    with closing(Orders(tmp_path / "orders.db")) as orders:
        orders.run([broken, first, second])
        orders.run([Commit(broken.txid)])
        orders.calls.clear()
        orders.run([Commit(first.txid), Commit(second.txid), third])
        assert orders.calls == ["confirm 1", "confirm 2", "reserve 3"]

"""The program of docs/transactions.md that coordinates a transaction itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from support.pages import block

from raftcoord import State, TxId, testing


class Store:
    """A branch that votes with ``vote(txid)`` and records how it was finished."""

    def __init__(self, vote: Callable[[TxId], bool]) -> None:
        self.prepare = vote
        self.ended: list[str] = []

    def commit(self, txid: TxId) -> None:
        self.ended.append("commit")

    def roll_back(self, txid: TxId) -> None:
        self.ended.append("roll back")


@pytest.mark.parametrize(
    ("second", "state", "ending"),
    [
        ("votes yes", State.COMMITTED, "commit"),
        ("votes no", State.ABORTED, "roll back"),
        ("votes yes after a recovery aborted the transaction", State.ABORTED, "roll back"),
    ],
)
def test_every_branch_follows_the_recorded_outcome(second: str, state: State, ending: str) -> None:
    names: dict[str, Any] = {}
    exec(block("python decide"), names)
    with testing.cluster() as cluster, cluster.client() as client:

        def vote(txid: TxId) -> bool:
            if "recovery" in second:
                client.resolve(txid)
            return second != "votes no"

        stores = {"files": Store(lambda txid: True), "index": Store(vote)}
        outcome = names["change"](client, stores)
        assert client.status(outcome.txid).state is state
    assert [store.ended for store in stores.values()] == [[ending], [ending]]

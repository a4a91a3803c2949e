"""A participant that replaces another in the test cluster receives only the outcomes that were not applied."""

import queue
from collections.abc import Collection
from typing import Any

from raftcoord import Client, TxId, Vote, testing
from raftcoord.participants.interface import Participant
from tests.support.new_process import NewProcess


class Seats(Participant):
    """Reports each commit that it receives, as the seat or as "unknown"."""

    def __init__(self, held: dict[TxId, str], *, fails: bool = False) -> None:
        self.held, self.fails = held, fails
        self.commits: queue.Queue[str] = queue.Queue()

    def identity(self) -> str:
        return "5e" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        self.held[txid] = payload
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        if self.fails:
            raise OSError("the disk is full")
        self.commits.put(self.held.pop(txid, "unknown"))

    def abort(self, txid: TxId) -> None:
        self.held.pop(txid, None)

    def prepared(self) -> Collection[TxId]:
        return list(self.held)


def book(client: Client) -> None:
    client.run(lambda tx: tx.call("seats", "A1"), timeout=120)


def replace_with_fresh_state() -> list[str]:
    """Return the distinct commits that a series of participants receives."""
    served = [Seats({}) for _ in range(10)]  # a stale commit is possible only if a replacement takes under 200 ms
    with testing.cluster() as cluster, cluster.client() as client:
        for seats in served:
            cluster.serve(seats, "seats")
            book(client)
            cluster.settle()
    return sorted({each for seats in served for each in seats.commits.queue})


def restart_after_failed_commit() -> str:
    held: dict[TxId, str] = {}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(Seats(held, fails=True), "seats")
        book(client)
        cluster.serve(seats := Seats(held), "seats")
        return seats.commits.get(timeout=30)


def test_fresh_participant_receives_no_earlier_commit(in_new_process: NewProcess) -> None:
    assert in_new_process(replace_with_fresh_state) == ["A1"]


def test_restarted_participant_receives_failed_commits(in_new_process: NewProcess) -> None:
    assert in_new_process(restart_after_failed_commit) == "A1"

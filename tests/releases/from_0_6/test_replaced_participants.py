"""A participant that replaces another in the test cluster receives only the outcomes that were not applied."""

from __future__ import annotations

import queue
import time
from collections.abc import Collection
from typing import Any

from raftcoord import Client, TxId, Vote, testing
from raftcoord.participants.interface import Participant
from tests.releases.pairs import Pair


class Seats(Participant):
    """Reports each commit that it receives, as the seat or as "unknown"."""

    def __init__(self, held: dict[TxId, str], commit_s: float = 0.0, *, fails: bool = False) -> None:
        self.held, self.commit_s, self.fails = held, commit_s, fails
        self.commits: queue.Queue[str] = queue.Queue()

    def identity(self) -> str:
        return "5e" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        self.held[txid] = payload
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        time.sleep(self.commit_s)
        if self.fails:
            raise OSError("the disk is full")
        self.commits.put(self.held.pop(txid, "unknown"))

    def abort(self, txid: TxId) -> None:
        self.held.pop(txid, None)

    def prepared(self) -> Collection[TxId]:
        return list(self.held)


def book_two_seats(client: Client) -> None:
    """Book two seats without waiting for their commits, so that the second commit queues behind the first."""
    with client.transaction(timeout=120) as first, client.transaction(timeout=120) as second:
        first.call("seats", "A1")
        second.call("seats", "A1")


def replace_with_fresh_state() -> list[str]:
    """Return the distinct commits that a series of participants receives."""
    served = []
    with testing.cluster() as cluster, cluster.client() as client:
        for commit_s in (0.0, 0.0, 0.0, 0.3, 0.0):
            seats = Seats({}, commit_s)
            cluster.serve(seats, "seats")
            book_two_seats(client)
            served.append(seats)
    return sorted({each for seats in served for each in seats.commits.queue})


def restart_after_failed_commit() -> list[str]:
    held: dict[TxId, str] = {}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(Seats(held, fails=True), "seats")
        book_two_seats(client)
        cluster.serve(seats := Seats(held), "seats")
        return [seats.commits.get(timeout=30) for _ in range(2)]


def test_fresh_participant_receives_no_earlier_commit(pair: Pair) -> None:
    pair.changed(replace_with_fresh_state, before=["A1", "unknown"], now=["A1"])


def test_restarted_participant_receives_failed_commits(pair: Pair) -> None:
    pair.same(restart_after_failed_commit, result=["A1", "A1"])

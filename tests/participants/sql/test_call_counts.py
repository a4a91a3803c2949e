"""The Python calls of a branch. Many small additions once cost a fifth of the rate, and no other test noticed."""

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit, Prepare
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.support.calls import count_calls

BRANCHES = 32


@dataclass
class Move:
    account: int
    amount: int


class Bank(DatabaseParticipant):
    payload = Move
    schema = ("CREATE TABLE IF NOT EXISTS moves (amount INTEGER)",)

    def reserve(self, connection: Any, move: Move) -> None:
        with closing(connection.cursor()) as cursor:
            cursor.execute(f"INSERT INTO moves VALUES ({move.amount})")

    confirm = cancel = reserve


def serve(bank: Bank, queued: int) -> None:
    prepares = [Prepare(TxId.new(), {"account": 7, "amount": 1}, wall_ms() + 60_000) for _ in range(queued)]
    assert [vote for _, vote in bank.run(prepares)] == [Vote.yes()] * queued
    assert [reply for _, reply in bank.run([Commit(each.txid) for each in prepares])] == [None] * queued


@pytest.mark.usefixtures("no_periodic_check")
@pytest.mark.parametrize(
    ("kind", "queued", "calls"),
    [
        ("sqlite", 1, 311),
        ("sqlite", BRANCHES, 224),
        ("postgresql", 1, 354),
        ("postgresql", BRANCHES, 226),
        ("mariadb", 1, 473),
        ("mariadb", BRANCHES, 299),
    ],
)
def test_calls_of_a_branch(
    kind: str, queued: int, calls: int, tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.participants.sql.requests.GROUP_COMMIT_S", 60.0)  # a busy machine ends queues early
    if kind == "sqlite":
        url = f"sqlite:///{tmp_path}/bank.db"
    else:
        url = request.getfixturevalue(kind).create_database(new_database())
    with closing(Bank("bank", url)) as bank:
        serve(bank, 2)
        with count_calls(
            without=("raftcoord/databases/timeouts.py:_WatchdogThread",)
        ) as counted:  # it runs by the clock
            for _ in range(BRANCHES // queued):
                serve(bank, queued)
    counted.check(calls, per=BRANCHES)

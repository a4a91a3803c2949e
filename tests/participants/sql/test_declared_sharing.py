"""In PostgreSQL, requests share a transaction only if their class declares it."""

from contextlib import closing
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.participants import database
from raftcoord.participants.interface import Commit, Prepare
from raftcoord.participants.sql import requests
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import PostgreSqlBank
from tests.support.new_process import NewProcess

SHARED_BRANCHES = (
    "CREATE TABLE raftcoord_branches (participant VARCHAR(32) NOT NULL, txid CHAR(32) NOT NULL,"
    " state VARCHAR(9) NOT NULL, at_ms BIGINT NOT NULL, payload TEXT NOT NULL,"
    " PRIMARY KEY (participant, txid), UNIQUE (participant, state, txid))",
    "CREATE TABLE raftcoord_participants (participant VARCHAR(32) NOT NULL PRIMARY KEY, identity CHAR(32) NOT NULL,"
    " cluster VARCHAR(16) NOT NULL, forgotten VARCHAR(32) NOT NULL)",
    "INSERT INTO raftcoord_participants VALUES ('deposits', '5de114f9895215f011a2df4abbdae6a8', '', '')",
    """INSERT INTO raftcoord_branches VALUES
    ('deposits', '01a2e60b9f1e70ac960f38b255b93ccd', 'prepared', 1799155851041, '01:81ab7472616e73616374696f6ecd02e1'),
    ('deposits', '01a2e60b9f1e70ac960f38b3118c1ba5', 'prepared', 1799155851042, '02:81ab7472616e73616374696f6ecd02e1'),
    ('deposits', '01a2e60b9f1e70ac960f38b3cd5efa7d', 'prepared', 1799155851043, '04:81ab7472616e73616374696f6ecd02e1')
    """,
)
"""Recorded tables with deposits of 1, 2 and 4, which were prepared in one transaction."""


class Deposits(database.DatabaseParticipant):
    def reserve(self, connection: Any, amount: int) -> dict[str, int]:
        return {"transaction": connection.execute("SELECT txid_current()").fetchone()[0]}

    def confirm(self, connection: Any, amount: int) -> None:
        connection.execute("UPDATE accounts SET amount = amount + %s", [amount])

    def cancel(self, connection: Any, amount: int) -> None:
        pass


def prepare_three(url: str, attributes: dict[str, bool]) -> int:
    """Return the number of transactions that the requests have used."""
    requests.GROUP_COMMIT_S = 60  # a busy machine ends groups early
    with closing(type("Declared", (Deposits,), attributes)("deposits", url)) as participant:
        replies = participant.run([Prepare(TxId.new(), amount, wall_ms() + 60_000) for amount in (1, 2, 4)])
    return len({vote.result["transaction"] for _, vote in replies})


def test_sharing_must_be_declared(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(prepare_three, postgresql, {}) == 3
    assert in_new_process(prepare_three, postgresql, {"share_transactions": True}) == 1


@pytest.mark.part("rest")
def test_branches_of_a_shared_transaction_finish_without_sharing(postgresql: DatabaseServer) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank:
        with closing(drivers.connect(bank.url)) as session:
            for statement in SHARED_BRANCHES:
                session.connection.execute(statement)
        with closing(Deposits("deposits", bank.url)) as participant:
            participant.run([Commit(txid) for txid in participant.prepared()])
        assert bank.balance() == 107

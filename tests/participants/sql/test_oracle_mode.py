"""Participants work in MariaDB's sql_mode=ORACLE, where BEGIN starts a block instead of a transaction."""

from contextlib import closing
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.support.new_process import NewProcess

SOLD = [[1, 1], [2, 1]]


class Seats(DatabaseParticipant):
    schema = ("CREATE TABLE seats (seat INT, sold INT)",)

    def reserve(self, connection: Any, seat: int) -> dict[str, int]:
        connection.cursor().execute("INSERT INTO seats VALUES (%s, 0)", [seat])
        if seat == 13:
            raise VoteNo("there is no such seat")
        return {"seat": seat}

    def confirm(self, connection: Any, seat: int) -> None:
        connection.cursor().execute("UPDATE seats SET sold = sold + 1 WHERE seat = %s", [seat])

    def cancel(self, connection: Any, seat: int) -> None:
        connection.cursor().execute("DELETE FROM seats WHERE seat = %s", [seat])


def sell(url: str, mode: str) -> Any:
    """Serve requests alone and in groups, and return the stored seats."""
    with closing(Seats("seats", f"{url}?init_command=SET+sql_mode={mode}")) as seats:
        alone = TxId.new()
        seats.prepare(alone, 1)
        seats.commit(alone)
        sold, refused, cancelled = (Prepare(TxId.new(), seat, wall_ms() + 60_000) for seat in (2, 13, 3))
        seats.run([sold, refused, cancelled])
        seats.run([Commit(alone), Commit(sold.txid), Abort(cancelled.txid)])
        assert not seats.prepared()
    with closing(drivers.connect(url)) as session:
        return execute(session, "SELECT seat, sold FROM seats ORDER BY seat", reads=True).rows


def test_participant_works_in_oracle_mode(in_new_process: NewProcess, mariadb: DatabaseServer) -> None:
    assert in_new_process(sell, mariadb, "ORACLE") == SOLD


@pytest.mark.parametrize("kind", ["mariadb", "mysql"])
def test_participant_works_in_the_default_mode(
    request: pytest.FixtureRequest, in_new_process: NewProcess, kind: str
) -> None:
    assert in_new_process(sell, request.getfixturevalue(kind), "DEFAULT") == SOLD

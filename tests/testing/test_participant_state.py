"""A participant of one test leaves neither records nor connections for the next."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from raftcoord import LocalProtocolError, testing
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import WrongCluster
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.support.until import until


class Stock(DatabaseParticipant):
    def reserve(self, connection: Any, payload: Any) -> None: ...

    def confirm(self, connection: Any, payload: Any) -> None: ...

    def cancel(self, connection: Any, payload: Any) -> None: ...


@pytest.mark.parametrize("way", ["url", "adapter"])
def test_replaced_participant_keeps_no_connection_and_stays_readable(postgresql: DatabaseServer, way: str) -> None:
    url = postgresql.create_database(name := new_database())
    engine = create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
    made: list[Stock] = []

    def create() -> Stock:
        made.append(Stock("stock", url if way == "url" else SqlAlchemyDatabase(sessionmaker(engine))))
        return made[-1]

    def count_connections() -> int:
        return len(rows(postgresql.url(), f"SELECT 1 FROM pg_stat_activity WHERE datname = '{name}'"))

    with testing.cluster() as cluster, cluster.client() as client:
        for _ in range(5):
            cluster.serve(create, "stock")
            assert client.submit({"stock": {}}, wait="completed")
        until(lambda: count_connections() <= 2, "only the last participant is connected", 5)
        assert made[0].prepare(txid := TxId.new(), {}) == made[1].prepare(txid, {})
        assert list(made[2].prepared()) == [txid]
    until(lambda: count_connections() == 0, "all connections are closed", 5)


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_reset_deletes_only_the_participants_own_records(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, caplog: pytest.LogCaptureFixture
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    if kind != "sqlite":
        url = request.getfixturevalue(kind).create_database(new_database())
    with closing(Stock("stock", url)) as stock, closing(Stock("other", url)) as other:
        for each in (stock, other):
            each.join("a" * 16)
            each.prepare(txid := TxId.new(), {})
        with testing.cluster() as cluster, cluster.client() as client:
            with pytest.raises(WrongCluster, match="pass reset=True"):
                cluster.serve(stock, "stock")
            assert len(stock.prepared()) == 1
            caplog.clear()
            cluster.serve(stock, "stock", reset=True)
            assert client.submit({"stock": {}}, wait="completed")
        assert rows(url, "SELECT state FROM raftcoord_branches WHERE participant = 'stock'") == [("committed",)]
        assert (other.cluster(), list(other.prepared())) == ("a" * 16, [txid])
    assert "lost commits" not in caplog.text


def test_reset_is_refused_for_another_kind_of_participant(tmp_path: Path) -> None:
    with testing.cluster() as cluster, pytest.raises(LocalProtocolError, match="needs a DatabaseParticipant"):
        cluster.serve(lambda: SqliteParticipant(tmp_path / "bank.db"), "bank", reset=True)

"""A participant detects that a new connection has reached another database, or an older state of its own."""

import logging
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from raftcoord import connect_with
from raftcoord.databases import drivers
from raftcoord.databases.database import Database
from raftcoord.databases.mariadb import DATABASE
from raftcoord.databases.session import execute
from raftcoord.errors import AbortCause, StorageError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit, NotPrepared
from raftcoord.participants.sql.connection_check import ConnectionCheck
from raftcoord.participants.sql.records import Records
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.testing import participant_state
from raftcoord.types import TxId, Vote
from tests.databases.banks import new_database
from tests.participants.seat_participant import rows
from tests.support.until import until

TABLES = ("calls", "raftcoord_branches", "raftcoord_participants")


class Journal(DatabaseParticipant):
    """Stores one row for each call that takes effect."""

    schema = ("CREATE TABLE IF NOT EXISTS calls (name VARCHAR(8))",)

    def add(self, db: Any, name: str) -> None:
        sql = f"INSERT INTO calls VALUES ('{name}')"
        db.execute(text(sql)) if isinstance(db, Session) else db.cursor().execute(sql)

    def reserve(self, db: Any, payload: Any) -> None:
        self.add(db, "reserve")

    def confirm(self, db: Any, payload: Any) -> None:
        self.add(db, "confirm")

    def cancel(self, db: Any, payload: Any) -> None:
        self.add(db, "cancel")


def run(url: str, *statements: str) -> None:
    with closing(drivers.connect(url)) as session:
        for sql in statements:
            execute(session, sql)


def copy_rows(source: str, target: str, *tables: str) -> None:
    for table in tables:
        run(target, *(f"INSERT INTO {table} VALUES ({str(list(row))[1:-1]})" for row in read(source, table)))


def read(url: str, table: str) -> list[tuple[Any, ...]]:
    return [tuple(row) for row in rows(url, f"SELECT * FROM {table}")]


class Site:
    """A participant whose database's name can point at ``first`` or ``second``. That one has empty tables."""

    def __init__(self, server: Any, way: str) -> None:
        self.first, self.second = (server.create_database(new_database()) for _ in range(2))
        Journal("journal", self.second).close()
        run(self.second, "DELETE FROM raftcoord_participants")
        self._target = self.first
        name = server.url(new_database())
        connect_with(name, lambda: self._target)
        self.journal = Journal("journal", name if way == "url" else self._make_adapter())

    def _make_adapter(self) -> SqlAlchemyDatabase:
        def connect() -> Any:
            session = drivers.connect(self._target)
            session.set_autocommit(is_on=False)
            return session.connection

        driver = "postgresql+psycopg" if self.first.startswith("postgresql") else "mysql+pymysql"
        return SqlAlchemyDatabase(sessionmaker(create_engine(f"{driver}://", creator=connect)))

    def point_at(self, url: str) -> None:
        self._target = url
        self.journal._sessions.close()

    def prepare(self) -> TxId:
        txid = TxId.new()
        assert self.journal.prepare(txid, {}) == Vote.yes()
        return txid


@pytest.fixture(params=["postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly)])
def server(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue(request.param)


@pytest.fixture(params=["url", "adapter"])
def site(request: pytest.FixtureRequest, server: Any) -> Iterator[Site]:
    made = Site(server, request.param)
    with closing(made.journal):
        yield made


def list_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]


def test_nothing_is_acknowledged_until_the_moved_rows_are_complete(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    txid = site.prepare()
    copy_rows(site.first, site.second, "calls")
    site.point_at(site.second)
    for request in (lambda: site.journal.abort(txid), lambda: site.journal.commit(txid), site.prepare):
        with pytest.raises(StorageError, match="has no row for participant journal, so this is not its database"):
            request()
    assert list(site.journal.prepared()) == [txid]
    assert "then those of raftcoord_participants" in site.journal.state_trouble()
    assert read(site.second, "raftcoord_branches") == []

    copy_rows(site.first, site.second, "raftcoord_branches", "raftcoord_participants")
    site.journal.prepared()
    assert site.journal.state_trouble() == ""
    site.journal.abort(txid)
    assert read(site.second, "calls") == [("reserve",), ("cancel",)]
    assert list_errors(caplog) == []


@pytest.mark.parametrize("table", TABLES[1:])
def test_move_that_omits_a_table_is_an_outage(site: Site, table: str) -> None:
    txid = site.prepare()
    run(site.second, f"DROP TABLE {table}")
    site.point_at(site.second)
    with pytest.raises(StorageError):
        site.journal.abort(txid)
    assert "a table of participant journal is missing" in site.journal.state_trouble()


def test_database_of_a_namesake_is_refused(site: Site) -> None:
    with closing(Journal("journal", site.second)) as namesake:
        site.point_at(site.second)
        with pytest.raises(StorageError, match="has another identity for participant journal"):
            site.journal.abort(TxId.new())
        assert site.journal.identity() == namesake.identity()


def test_server_that_was_rebuilt_at_the_same_address_is_refused(own_mariadb: Any) -> None:
    url = own_mariadb.create_database(new_database())
    with closing(Journal("journal", url)) as journal:
        journal.prepare(txid := TxId.new(), {})
        run(url, "DELETE FROM raftcoord_branches", "DELETE FROM raftcoord_participants", "FLUSH LOGS")
        until(lambda: rows(url, "SHOW STATUS LIKE 'Uptime'")[0][1] != "0", "another second for the next start")
        own_mariadb.kill()
        own_mariadb.start()
        with pytest.raises(StorageError, match="this is not its database"):
            journal.abort(txid)


@pytest.mark.parametrize(("verb", "has_namesake"), [("TRUNCATE", False), ("TRUNCATE", True), ("DROP", True)])
def test_emptied_tables_are_refused_on_an_open_connection_until_a_reset(
    site: Site, verb: str, has_namesake: bool
) -> None:
    txid = site.prepare()
    run(site.first, *(f"{verb} TABLE {table}" for table in TABLES))
    if has_namesake:
        Journal("journal", site.first).close()
    for request in (lambda: site.journal.abort(txid), site.prepare):
        with pytest.raises(StorageError, match=r"this is not its database.*reset=True"):
            request()
    assert read(site.first, "raftcoord_branches") == []
    participant_state.reset(site.journal)
    site.journal.commit(site.prepare())
    assert read(site.first, "calls") == [("reserve",), ("confirm",)]


@pytest.mark.parametrize("site", ["url"], indirect=True)
def test_prepared_branch_is_not_finished_under_another_identity(site: Site) -> None:
    txid = site.prepare()
    run(site.first, f"UPDATE raftcoord_participants SET identity = '{'0' * 32}'")
    with pytest.raises(StorageError, match="has another identity"):
        site.journal.commit(txid)
    assert read(site.first, "calls") == [("reserve",)]


@pytest.mark.parametrize("lost", ["vote", "commit"])
def test_loss_is_detected_on_an_open_connection(site: Site, lost: str) -> None:
    earlier, txid = site.prepare(), site.prepare()
    if lost == "commit":
        site.journal.commit(txid)
        run(site.first, "UPDATE raftcoord_branches SET state = 'prepared'")
    else:
        run(site.first, f"DELETE FROM raftcoord_branches WHERE txid = '{txid}'")
    assert site.journal.prepare(TxId.new(), {}).cause is AbortCause.UNAVAILABLE
    assert site.journal._get_store_history().get_lost() == [txid]
    assert site.journal.prepare(earlier, {}) == Vote.yes()
    site.journal.commit(earlier)


@pytest.mark.parametrize("lost", ["reserve", "confirm", "reserve and cancel", "reserve before a repeat"])
def test_lost_commit_is_reported_once(site: Site, lost: str, caplog: pytest.LogCaptureFixture) -> None:
    txid = earlier = site.prepare()
    copy_rows(site.first, site.second, *TABLES)
    if lost == "confirm":
        site.journal.commit(txid)
    else:
        txid = site.prepare()
    if lost == "reserve and cancel":
        site.journal.abort(txid)
    if lost == "reserve before a repeat":
        site.journal.prepare(earlier, {})
    for _ in range(2):
        site.point_at(site.second)
        site.journal.prepared()
    (error,) = list_errors(caplog)
    assert str(txid) in error
    assert "`raftcoord txn acknowledge --all --of journal --as YOUR-NAME`" in error
    assert site.journal._get_store_history().loss_count == 1
    assert site.journal.prepare(TxId.new(), {}).cause is AbortCause.UNAVAILABLE
    site.journal._get_store_history().accept([txid])
    site.journal.commit(site.prepare())


def test_lost_commit_of_a_second_cluster_is_reported(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.journal.name_cluster("east", "ab" * 8)
    with site.journal.using("east"):
        site.prepare()
        site.point_at(site.first)
        site.journal.prepared()
        assert list_errors(caplog) == []
    copy_rows(site.first, site.second, "raftcoord_participants")
    site.point_at(site.second)
    site.journal.prepared()
    assert len(list_errors(caplog)) == 1
    assert site.journal.prepare(TxId.new(), {}).cause is AbortCause.UNAVAILABLE


def test_pruned_commit_is_not_reported(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    site.journal.commit(txid := site.prepare())
    with closing(drivers.connect(site.first)) as session:
        Records("journal").prune_finished(session, txid.ms + 3_600_000)
    assert read(site.first, "raftcoord_branches") == []
    site.point_at(site.first)
    site.prepare()
    assert list_errors(caplog) == []


@pytest.mark.parametrize("way", ["url", "adapter"])
def test_lagging_replica_is_neither_a_loss_nor_damage(
    own_mariadb: Any, way: str, caplog: pytest.LogCaptureFixture
) -> None:
    site = Site(own_mariadb, way)
    with closing(site.journal) as journal, closing(Journal("journal", site.first)) as other:
        copy_rows(site.first, site.second, *TABLES)
        other.prepare(inherited := TxId.new(), {})
        for has_own_commit in (False, True):
            txid = site.prepare() if has_own_commit else inherited
            run(site.first, "SET GLOBAL read_only = 1")
            try:
                site.point_at(site.second)
                with pytest.raises(StorageError, match="not received transaction"):
                    journal.commit(txid)
            finally:
                run(site.first, "SET GLOBAL read_only = 0")
            site.point_at(site.first)
        journal.commit(inherited)
    assert list_errors(caplog) == []


def test_stale_read_of_a_group_is_not_damage(own_mariadb: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Journal, "share_transactions", True)
    site = Site(own_mariadb, "url")
    with closing(site.journal):
        batch = [Commit(TxId.new()), Commit(TxId.new())]
        run(site.first, "SET GLOBAL read_only = 1")
        try:
            assert all(isinstance(reply, StorageError) for _, reply in site.journal.run(batch))
        finally:
            run(site.first, "SET GLOBAL read_only = 0")
        assert all(isinstance(reply, NotPrepared) for _, reply in site.journal.run(batch))


def test_missing_branch_on_the_primary_is_damage(site: Site) -> None:
    with pytest.raises(NotPrepared):
        site.journal.commit(TxId.new())


@pytest.mark.parametrize("driver", ["mysql-connector", "mysqlclient", "mariadb"])
def test_loss_and_damage_are_reported_with_each_mariadb_driver(
    mariadb: Any, driver: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Both follow a second read, before which a Galera node catches up."""
    chosen = next(each for each in DATABASE.drivers if each.name == driver)
    if not chosen.installed:
        pytest.skip(f"NOT TESTED: the driver {driver}, which is not installed")
    monkeypatch.setattr(Database, "synchronous_driver", lambda _: chosen)
    site = Site(mariadb, "url")
    with closing(site.journal):
        copy_rows(site.first, site.second, *TABLES)
        lost = site.prepare()
        site.point_at(site.second)
        assert not site.journal.prepare(TxId.new(), {})
        (error,) = list_errors(caplog)
        assert str(lost) in error
        with pytest.raises(NotPrepared):
            site.journal.commit(lost)


def count_statements(site: Site) -> list[int]:
    """Return the number of raftcoord's statements for each of two prepares on a new connection."""
    site.point_at(site.first)
    session = site.journal._sessions.get_session()
    send = session.execute
    counts: list[int] = []

    def count(statement: Any) -> Any:
        counts[-1] += 1
        return send(statement)

    session.execute = count
    for _ in range(2):
        counts.append(0)
        site.prepare()
    return counts


def test_check_takes_two_queries_after_a_lost_connection(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    site.prepare()
    checked = count_statements(site)
    monkeypatch.setattr(ConnectionCheck, "is_due", lambda *_: False)
    first, second = count_statements(site)
    assert checked == [first + 2, second]

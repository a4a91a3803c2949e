"""A database's refusal has the driver's error as ``__cause__``, and is REFUSED only if a retry would fail too."""

import sqlite3
from contextlib import closing
from typing import Any

import psycopg
import pymysql
import pytest

from raftcoord import AbortCause, LocalProtocolError, TxId
from raftcoord.databases import drivers
from raftcoord.databases import gid as gids
from raftcoord.databases.protocols import CannotPrepare, ConnectionLost, Occupied, SqlError, Statement
from raftcoord.databases.registry import get_database
from raftcoord.errors import RaftcoordError
from raftcoord.types import Branch
from tests.databases.banks import CLUSTER, Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import ASYNC, SYNC, connected

BRANCH = Branch("ledger")


def refusal(bank: Bank, connection: Any, *statements: str, alone: bool = False) -> CannotPrepare:
    gid = gids.make(CLUSTER, TxId.new(), BRANCH)
    with closing(drivers.session(connection, BRANCH)) as session:
        session.enter()
        session.run(session.dialect.begin(gid, checked=bank.kind != "sqlite"))
        for sql in statements:
            session.given.cursor().execute(sql)
        session.check_changes_recorded()
        end = session.dialect.commit_one_phase(gid, 120) if alone else session.dialect.prepare(gid, marks=True)
        with pytest.raises(CannotPrepare) as raised:
            session.run(end)
    return raised.value


@pytest.mark.parametrize("alone", [False, True])
@pytest.mark.parametrize("name", ["psycopg", "psycopg2", "pg8000"])
def test_postgresql_deferred_violation_has_cause_refused(pg: PostgreSqlBank, name: str, alone: bool) -> None:
    table = "CREATE TABLE seats (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"
    error = refusal(pg, SYNC[name][1](pg), table, "INSERT INTO seats VALUES (1), (1)", alone=alone)
    assert (error.cause, type(error.__cause__).__module__.partition(".")[0]) == (AbortCause.REFUSED, name)


def test_sqlite_deferred_violation_has_cause_refused(other: SqliteBank) -> None:
    other.sql("CREATE TABLE cards (owner REFERENCES accounts DEFERRABLE INITIALLY DEFERRED)")
    other.other.run(other.dialect.create_marker_table())
    connection = other.connect()
    connection.execute("PRAGMA foreign_keys = ON")
    error = refusal(other, connection, "INSERT INTO cards VALUES ('nobody')", alone=True)
    assert (error.cause, type(error.__cause__)) == (AbortCause.REFUSED, sqlite3.IntegrityError)


def test_mariadb_missing_table_has_cause_refused(my: MariaDbBank) -> None:
    my.sql("DROP TABLE raftcoord_marks")
    error = refusal(my, my.connect())
    assert (error.cause, type(error.__cause__)) == (AbortCause.REFUSED, pymysql.ProgrammingError)


def test_statement_timeout_at_prepare_is_transient(pg: PostgreSqlBank) -> None:
    error = refusal(
        pg,
        pg.connect(),
        "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(60); RETURN NULL; END'",
        "CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON accounts INITIALLY DEFERRED FOR EACH ROW EXECUTE "
        "FUNCTION slow()",
        "UPDATE accounts SET amount = 1",
        "SET LOCAL statement_timeout = 100",
    )
    assert (error.cause, type(error.__cause__)) == (AbortCause.TIMEOUT, psycopg.errors.QueryCanceled)


@pytest.mark.parametrize(
    ("kind", "passing", "final"),
    [
        ("postgresql", "40001 40003 53100 55P03 55006 57014 58030 25P02 XX000", "23505 22012 P0001 42501 MINE1"),
        ("mariadb", "1021 1114 1180 1205 1213 1290 1317 1969", "1142 1146 1644 1792"),
        (
            "sqlite",
            "SQLITE_BUSY_TIMEOUT SQLITE_LOCKED SQLITE_FULL SQLITE_INTERRUPT",
            "SQLITE_CONSTRAINT_CHECK SQLITE_ERROR",
        ),
    ],
)
def test_only_permanent_errors_are_not_retryable(kind: str, passing: str, final: str) -> None:
    causes = {
        code: get_database(kind).dialect.classify_error(SqlError(code, "")) for code in f"{passing} {final}".split()
    }
    assert [code for code, cause in causes.items() if not cause.retryable] == final.split()
    assert Occupied("another writer").cause.retryable


def test_connection_lost_error_has_driver_error_as_cause(my: MariaDbBank) -> None:
    with closing(drivers.connect(my.url)) as session:
        my.end_other_sessions()
        with pytest.raises(ConnectionLost) as raised:
            session.execute(Statement("DO 1"))
    assert isinstance(raised.value.__cause__, pymysql.OperationalError)


def test_connect_error_hides_cause_and_password(pg: PostgreSqlBank, my: MariaDbBank) -> None:
    for url in (pg.url.replace("postgres@", "nobody:se%zzcret@"), my.url.replace("root@", "root:secret@")):
        with pytest.raises(RaftcoordError) as raised:
            drivers.connect(url)
        assert (raised.value.__cause__, "cret" in str(raised.value)) == (None, False)


@pytest.mark.parametrize("name", ["psycopg", "asyncpg", "asyncmy", "aiomysql"])
async def test_sync_async_mismatch_suggests_right_client(pg: PostgreSqlBank, my: MariaDbBank, name: str) -> None:
    bank = pg if ASYNC[name][0] == pg.kind else my
    async with connected(ASYNC[name], bank) as connection:
        with pytest.raises(LocalProtocolError, match="use AsyncClient and `await"):
            drivers.session(connection, BRANCH)
    with (
        closing(bank.connect()) as connection,
        pytest.raises(LocalProtocolError, match="use Client"),
    ):
        drivers.async_session(connection, BRANCH)


def test_async_class_from_sync_driver_is_rejected() -> None:
    class Awaited(pymysql.Connection):
        async def rollback(self) -> None: ...

    with pytest.raises(LocalProtocolError, match="not a supported connection"):
        drivers.session(Awaited(defer_connect=True), BRANCH)


def test_unawaited_connect_is_reported(pg: PostgreSqlBank) -> None:
    with (
        closing(psycopg.AsyncConnection.connect(pg.url)) as pending,
        pytest.raises(LocalProtocolError, match="await the"),
    ):
        drivers.async_session(pending, BRANCH)

"""A branch that has only read is not prepared and takes part in no decision."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psycopg
import pytest

from raftcoord import Client, LocalProtocolError, State, TxId
from raftcoord.databases import drivers, gid
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import BranchEnded, CannotPrepare
from raftcoord.databases.session import DriverSession
from tests.databases.banks import CLUSTER, Bank, PostgreSqlBank, SqliteBank

LOOK = "SELECT amount FROM accounts WHERE name = 'alice'"
ADD = "UPDATE accounts SET amount = amount + 1 WHERE name = 'alice'"


@pytest.fixture(params=["postgresql", "sqlite"])
def bank(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Bank]:
    """A bank in each database that can detect read-only branches."""
    made: Bank = (
        SqliteBank(tmp_path / "bank.db")
        if request.param == "sqlite"
        else PostgreSqlBank(request.getfixturevalue("postgresql"))
    )
    yield made
    made.close()


def begin_branch(bank: Bank, connection: Any) -> tuple[Gid, DriverSession, Any]:
    """Return a branch, its session, and the object that the program works on."""
    made = gid.make(CLUSTER, TxId.new(), "bank")
    session = drivers.session(connection, made.branch)
    session.enter()
    session.run(bank.dialect.begin(made, checked=True))
    return made, session, session.given


def execute_sql(connection: Any, sql: str) -> None:
    cursor = connection.cursor()
    cursor.execute(sql)
    cursor.close()


def has_no_writes(bank: Bank, *said: str, connection: Any = None) -> bool:
    made, session, given = begin_branch(bank, connection or bank.connect())
    for sql in said:
        execute_sql(given, sql)
    session.check_changes_recorded()
    found = session.run(bank.dialect.has_no_writes(made))
    session.run(bank.dialect.rollback(made, touched=False))
    session.close()
    return found


def test_read_only_branch_is_detected(bank: Bank) -> None:
    assert has_no_writes(bank)
    assert has_no_writes(bank, LOOK)
    assert not has_no_writes(bank, LOOK, ADD)
    assert not has_no_writes(bank, "INSERT INTO accounts VALUES ('bob', 1)", "DELETE FROM accounts WHERE name = 'bob'")


def test_ended_branch_is_not_read_only(bank: Bank) -> None:
    made, session, given = begin_branch(bank, bank.connect())
    execute_sql(given, LOOK)
    session.connection.commit()
    with pytest.raises(BranchEnded):
        session.run(bank.dialect.has_no_writes(made))
    session.close()


def test_locking_or_serializable_branch_is_not_read_only(pg: PostgreSqlBank) -> None:
    assert not has_no_writes(pg, f"{LOOK} FOR UPDATE")
    assert not has_no_writes(pg, "LOCK TABLE accounts IN SHARE MODE")
    serializable = pg.connect()
    serializable.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
    assert not has_no_writes(pg, LOOK, connection=serializable)
    assert has_no_writes(pg, "SELECT pg_advisory_xact_lock(1)")
    assert not has_no_writes(pg, "DECLARE later CURSOR WITH HOLD FOR SELECT 1")  # it runs at COMMIT


def test_writing_through_foreign_table_counts_as_writing(
    pg: PostgreSqlBank,
) -> None:
    """PREPARE TRANSACTION refuses it, and a COMMIT would not.

    Even reading a foreign table may write: a view there may call a function.
    """
    if not pg.sql("SELECT 1 FROM pg_available_extensions WHERE name = 'postgres_fdw'"):
        pytest.skip("NOT TESTED: foreign tables, because this PostgreSQL lacks postgres_fdw")
    for sql in (
        "CREATE EXTENSION postgres_fdw",
        f"CREATE SERVER far FOREIGN DATA WRAPPER postgres_fdw OPTIONS (host '127.0.0.1', port '{pg.server.port}', "
        f"dbname '{pg.database}')",
        "CREATE USER MAPPING FOR PUBLIC SERVER far OPTIONS (user 'postgres', password_required 'false')",
        "CREATE FOREIGN TABLE far_accounts (name text, amount bigint) SERVER far OPTIONS (table_name 'accounts')",
    ):
        with psycopg.connect(pg.url, autocommit=True) as admin:
            admin.execute(sql)  # type: ignore[call-overload]
    assert not has_no_writes(pg, "SELECT * FROM far_accounts")
    assert not has_no_writes(pg, "SELECT * FROM far_accounts FOR UPDATE")
    assert not has_no_writes(pg, "UPDATE far_accounts SET amount = 0")
    made, session, given = begin_branch(pg, pg.connect())
    execute_sql(given, "UPDATE far_accounts SET amount = 0")
    assert given.execute("SELECT txid_current_if_assigned()").fetchone() == (None,)
    session.run(pg.dialect.rollback(made, touched=False))
    session.close()


def test_failed_branch_is_not_read_only(pg: PostgreSqlBank) -> None:
    made, session, given = begin_branch(pg, pg.connect())
    with pytest.raises(psycopg.Error):
        execute_sql(given, "SELECT 1/0")
    with pytest.raises(CannotPrepare, match="one of its statements failed"):
        session.run(pg.dialect.has_no_writes(made))
    session.close()


@pytest.mark.parametrize("is_read", [False, True])
def test_sole_writer_commits_locally_unless_txid_is_read(
    client: Client, bank: Bank, pg: PostgreSqlBank, *, is_read: bool
) -> None:
    looking, writing = bank.connect(), pg.connect()
    for _ in range(2):
        with client.transaction() as tx:
            execute_sql(tx.enlist(looking, "bank"), LOOK)
            pg.add(tx.enlist(writing, "ledger"), 5)
            txid = tx.txid if is_read else None
        assert tx.txid == txid
        assert (tx.outcome is not None) is is_read
        assert txid is None or client.resolve(txid).state is State.COMMITTED
    assert (bank.balance(), pg.balance()) == (100, 110)
    assert not bank.prepared()
    looking.close()
    writing.close()


def test_sole_writer_failure_rolls_back_all_branches(client: Client, bank: Bank, pg: PostgreSqlBank) -> None:
    looking, writing = bank.connect(), pg.connect()

    def block() -> None:
        with client.transaction() as tx:
            execute_sql(tx.enlist(looking, "bank"), LOOK)
            pg.add(tx.enlist(writing, "ledger"), 5)
            writing.commit()

    with pytest.raises(LocalProtocolError, match="ended inside the block"):
        block()
    bank.add(looking, 7)  # the connection stays usable
    looking.commit()
    assert bank.balance() == 107
    looking.close()
    writing.close()


def test_prepare_has_lock_timeout(pg: PostgreSqlBank) -> None:
    """A deferred constraint needs the lock. Its holder may wait for another branch of this transaction."""
    pg.sql("CREATE TABLE events (name text REFERENCES accounts DEFERRABLE INITIALLY DEFERRED)")
    made, session, given = begin_branch(pg, pg.connect())
    execute_sql(given, "SET lock_timeout = '1h'")
    execute_sql(given, "INSERT INTO events VALUES ('alice')")
    holder = pg.connect()
    execute_sql(holder, f"{LOOK} FOR UPDATE")
    with pytest.raises(CannotPrepare, match="lock timeout"):
        session.run(pg.dialect.prepare(made, marks=True))
    holder.close()
    session.close()
    assert not pg.prepared()

"""Behaviour of MariaDB that can lose data, on a real server, and how raftcoord handles it."""

import contextlib
import threading
import time
from collections.abc import Iterator
from typing import Any

import pymysql
import pytest
from pymysql.constants import COMMAND

from raftcoord import Aborted, Client, ConfigError, LocalProtocolError, TxId
from raftcoord.databases import drivers, gid
from raftcoord.databases.fences import ensure_table
from raftcoord.databases.gid import Gid
from raftcoord.databases.mariadb.drivers.pymysql import PyMySqlSession
from raftcoord.databases.mariadb.server import BINLOG_SETTINGS
from raftcoord.databases.protocols import BranchStatus, CannotPrepare, Result, SqlError, Statement
from raftcoord.databases.registry import get_database
from raftcoord.databases.session import DriverSession, execute
from raftcoord.outbox.messages import ensure_tables
from raftcoord.participants.sql.records import Records
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import CLUSTER, MariaDbBank, SqliteBank
from tests.databases.connections import nightly
from tests.databases.xa import XA_PART_BYTES_MAX

MY = get_database("mariadb").dialect


@pytest.fixture
def bank(own_mariadb: DatabaseServer) -> Iterator[MariaDbBank]:
    """A bank on a dedicated server, because the tests change settings and list the branches of all databases."""
    made = MariaDbBank(own_mariadb)
    yield made
    made.close()


def prepare(bank: MariaDbBank, *, cluster: str = CLUSTER, amount: int = 1) -> tuple[Gid, DriverSession]:
    """Return a branch that adds ``amount``, and the session that has prepared it."""
    made = gid.make(cluster, TxId.new(), "bank")
    session = drivers.session(bank.connect(), made.branch)
    session.run(MY.begin(made, checked=False))
    if amount:
        bank.add(session.connection, amount)
    session.run(MY.prepare(made, marks=True))
    return made, session


def test_read_uncommitted_server_default_is_overridden(bank: MariaDbBank) -> None:
    """Otherwise the marker of a prepared branch would prove its commit, and the outbox would send
    messages too early.
    """
    bank.sql("SET GLOBAL TRANSACTION ISOLATION LEVEL READ UNCOMMITTED")
    try:
        resolver = drivers.connect(bank.url)
    finally:
        bank.sql("SET GLOBAL TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    made, session = prepare(bank)
    assert not resolver.run(MY.find_marked_gids([made]))
    assert session.run(MY.commit_prepared_here(made)) is BranchStatus.COMMITTED
    assert resolver.run(MY.find_marked_gids([made])) == {str(made)}
    resolver.close()


def test_other_session_cannot_commit_held_branch(bank: MariaDbBank) -> None:
    made, session = prepare(bank)
    with pytest.raises(pymysql.err.OperationalError) as raised:
        bank.other.connection.cursor().execute(f"XA COMMIT {made.xid}")
    assert raised.value.args[0] == 1397
    assert bank.other.run(MY.commit_prepared(made)) is BranchStatus.PREPARED
    assert bank.other.run(MY.rollback_prepared(made)) is BranchStatus.PREPARED
    assert bank.balance() == 100
    assert session.run(MY.commit_prepared_here(made)) is BranchStatus.COMMITTED
    assert bank.balance() == 101
    session.close()


def test_other_session_commits_after_disconnect(bank: MariaDbBank) -> None:
    made, session = prepare(bank)
    bank.disconnect(session)
    assert [each.gid for each in bank.other.run(MY.list_prepared(CLUSTER))] == [made]
    assert bank.other.run(MY.commit_prepared(made)) is BranchStatus.COMMITTED
    assert bank.other.run(MY.commit_prepared(made)) is BranchStatus.COMMITTED
    assert bank.other.run(MY.rollback_prepared(made)) is BranchStatus.COMMITTED
    assert bank.balance() == 101


def test_branch_commits_after_slow_disconnect(bank: MariaDbBank) -> None:
    """Many tests rely on this. A last statement, whose answer nobody reads, delays the end of the session."""
    made, session = prepare(bank)
    session.connection._execute_command(COMMAND.COM_QUERY, "DO SLEEP(0.3)")
    bank.disconnect(session)
    assert bank.other.run(MY.commit_prepared(made)) is BranchStatus.COMMITTED


def test_unknown_xid_without_marker_is_not_committed(bank: MariaDbBank) -> None:
    made, session = prepare(bank)
    bank.disconnect(session)
    bank.sql(f"XA ROLLBACK {made.xid}")  # by hand
    assert bank.other.run(MY.commit_prepared(made)) is BranchStatus.ABSENT
    assert bank.balance() == 100


def test_xa_commit_success_requires_marker(bank: MariaDbBank) -> None:
    """Right after the preparing session closes, XA COMMIT can return OK without committing. The test forces that."""
    made, session = prepare(bank)
    bank.disconnect(session)
    bank.sql(f"XA ROLLBACK {made.xid}")
    steps = MY.commit_prepared(made)
    assert next(steps).sql == f"XA COMMIT {made.xid}"
    result = Result([], None, 0)
    found: Any = None
    try:
        while True:
            result = bank.other.execute(steps.send(result))
    except StopIteration as stop:
        found = stop.value
    assert found is BranchStatus.ABSENT


def test_finishing_branch_skips_xa_recover() -> None:
    """After an outage 20,000 branches may be prepared, and each list would take longer the more there are."""
    made = gid.make(CLUSTER, TxId.new(), "bank")
    for steps in (MY.commit_prepared(made), MY.rollback_prepared(made)):
        statements = [next(steps).sql]
        with contextlib.suppress(StopIteration):
            while True:
                statements.append(steps.send(Result([], None, 0)).sql)
        assert len(statements) == 2
        assert "XA RECOVER" not in statements


def test_marker_is_visible_only_after_commit(bank: MariaDbBank) -> None:
    made, session = prepare(bank)
    # the table also has a row with its creation time, and names
    mark = f"SELECT 1 FROM raftcoord_marks WHERE gid = '{made}'"
    assert not bank.sql(mark)
    session.run(MY.rollback_prepared(made))
    assert not bank.sql(mark)
    session.close()


def test_empty_branch_is_reported_absent(bank: MariaDbBank) -> None:
    """Our branches always change something, their marker. But another program may use our form of names."""
    made = gid.make(CLUSTER, TxId.new(), "bank")
    connection = bank.connect()
    cursor = connection.cursor()
    for sql in (f"XA START {made.xid}", "SELECT * FROM accounts", f"XA END {made.xid}", f"XA PREPARE {made.xid}"):
        cursor.execute(sql)
    bank.disconnect(drivers.session(connection, made.branch))
    assert bank.other.run(MY.commit_prepared(made)) is BranchStatus.ABSENT
    assert not bank.prepared()


def test_swallowed_deadlock_rolls_back_and_keeps_connection(
    client: Client, bank: MariaDbBank, other: SqliteBank
) -> None:
    bank.sql("INSERT INTO accounts VALUES ('bob', 100)")
    bank.sql("CREATE TABLE big (x INT PRIMARY KEY)")
    bank.sql("INSERT INTO big SELECT seq FROM seq_1_to_200")
    rival, victim = bank.connect(), bank.connect()
    rival.begin()
    rival.cursor().execute("UPDATE big SET x = x + 1000")  # the server keeps the transaction with more changes
    rival.cursor().execute("UPDATE accounts SET amount = amount WHERE name = 'bob'")
    codes = []

    def cross() -> None:
        rival.cursor().execute("UPDATE accounts SET amount = amount WHERE name = 'alice'")

    def block() -> None:
        with client.transaction() as tx:
            other.add(tx.enlist(other.connect(), "other"), -1)
            bank.add(tx.enlist(victim, "bank"), 1)
            crossing = threading.Thread(target=cross)
            crossing.start()
            waiting = "SELECT 1 FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
            while crossing.is_alive() and not bank.sql(waiting):
                time.sleep(0.15)  # the server updates this table every 100 ms
            try:
                victim.cursor().execute("UPDATE accounts SET amount = 0 WHERE name = 'bob'")
            except pymysql.err.OperationalError as error:  # the mistake: the program continues
                codes.append(error.args[0])
            crossing.join(10)

    with pytest.raises(Aborted, match="after a deadlock") as raised:
        block()
    assert codes == [1213]
    assert raised.value.branch == "bank"
    rival.rollback()
    assert (bank.balance(), other.balance()) == (100, 100)
    bank.add(victim, 7)
    victim.commit()
    assert bank.balance() == 107
    rival.close()
    victim.close()


def test_enlist_requires_marker_table(client: Client, own_mariadb: DatabaseServer) -> None:
    bank = MariaDbBank(own_mariadb, marks=False)
    connection = bank.connect()
    with (
        client.transaction() as tx,
        pytest.raises(ConfigError, match=r"no table raftcoord_marks.*raftcoord resource init"),
    ):
        tx.enlist(connection, "bank")
    bank.add(connection, 1)  # the connection stays usable
    connection.commit()
    assert bank.balance() == 101
    (finding, *_) = bank.other.run(bank.other.database.checks.check())
    assert finding.fatal
    connection.close()
    bank.close()


def test_commit_inside_block_is_refused_by_server(client: Client, bank: MariaDbBank, other: SqliteBank) -> None:
    connection = bank.connect()
    with client.transaction() as tx:
        bank.add(tx.enlist(connection, "bank"), 1)
        other.add(tx.enlist(other.connect(), "other"), -1)
        with pytest.raises(pymysql.err.OperationalError, match="1399"):
            connection.commit()
    assert (bank.balance(), other.balance()) == (101, 99)
    connection.close()


def test_list_prepared_filters_by_cluster(bank: MariaDbBank) -> None:
    second = "00000000000000bb"
    (mine, session), (theirs, their_session) = prepare(bank), prepare(bank, cluster=second, amount=0)
    assert [each.gid for each in bank.other.run(MY.list_prepared(CLUSTER))] == [mine]
    assert [each.gid for each in bank.other.run(MY.list_prepared(second))] == [theirs]
    assert {each.gid for each in bank.other.run(MY.list_prepared(None))} >= {mine, theirs}
    session.run(MY.rollback(mine, touched=True))
    their_session.run(MY.rollback(theirs, touched=True))
    session.close()
    their_session.close()
    assert not bank.prepared()


def test_reconnected_session_is_not_mistaken_for_branch(client: Client, bank: MariaDbBank, other: SqliteBank) -> None:
    connection = bank.connect()

    def block() -> None:
        with client.transaction() as tx:
            other.add(tx.enlist(other.connect(), "other"), -1)
            bank.add(tx.enlist(connection, "bank"), 1)
            bank.sql(f"KILL {connection.thread_id()}")
            connection.connect()  # as a driver's automatic reconnect does

    with pytest.raises((Aborted, LocalProtocolError)) as raised:
        block()
    assert "bank" in str(raised.value)
    assert (bank.balance(), other.balance()) == (100, 100)
    assert not bank.prepared()
    assert not connection.open


def test_tables_use_innodb_regardless_of_default_engine(bank: MariaDbBank) -> None:
    """With the engine Aria, reservations of a participant would stay after a rollback, and be cancelled later."""
    ((before,),) = bank.sql("SELECT @@GLOBAL.default_storage_engine")
    bank.sql("SET GLOBAL default_storage_engine = Aria")
    try:
        session = drivers.connect(bank.url)
    finally:
        bank.sql(f"SET GLOBAL default_storage_engine = {before}")
    with contextlib.closing(session):
        ensure_table(session)
        ensure_tables(session)
        execute(session, *session.database.statements.own.settings)
        Records("till").create(session)
    engines = "SELECT table_name, engine FROM information_schema.tables WHERE table_schema = DATABASE()"
    found = dict(bank.sql(f"{engines} AND table_name REGEXP '^(rc|raftcoord)_'"))
    assert found.keys() >= {"rc_fences", "rc_outbox", "rc_outbox_keys", "raftcoord_branches", "raftcoord_participants"}
    assert set(found.values()) == {"InnoDB"}


def test_markers_are_deleted_by_age(bank: MariaDbBank) -> None:
    made, session = prepare(bank)
    session.run(MY.commit_prepared_here(made))
    assert bank.other.run(MY.delete_old_markers(CLUSTER, TxId.new(made.txid.ms - 1000))) == 0
    assert bank.other.run(MY.delete_old_markers(CLUSTER, TxId.new(made.txid.ms + 1000))) == 1
    session.close()


@pytest.mark.slow("starts a server, kills it and starts it again")
def test_commit_survives_server_kill_with_binlog(client: Client) -> None:
    """With XA COMMIT ... ONE PHASE it would not: InnoDB lists the branch as prepared after the restart."""
    server = DatabaseServer("mariadb", durable=True, settings=BINLOG_SETTINGS)
    try:
        server.start()
        bank = MariaDbBank(server)
        for expected in (101, 102):
            connection = bank.connect()
            with client.transaction(timeout=10) as tx:
                bank.add(tx.enlist(connection, "bank"), 1)
            server.kill()
            server.start()
            bank.other = drivers.connect(bank.url)
            assert bank.balance() == expected
    finally:
        server.stop()


@pytest.mark.parametrize("code", ["1180", "1401"])
def test_single_branch_commit_error_is_not_an_abort(
    client: Client, bank: MariaDbBank, monkeypatch: pytest.MonkeyPatch, code: str
) -> None:
    """Otherwise ``run`` would repeat the work."""
    execute = PyMySqlSession.execute

    def failing(self: PyMySqlSession, statement: Statement) -> Result:
        result = execute(self, statement)
        if statement.sql.startswith("XA COMMIT"):
            raise SqlError(code, "it failed after the engine had committed")
        return result

    monkeypatch.setattr(PyMySqlSession, "execute", failing)
    connection = bank.connect()
    client.run(lambda tx: bank.add(tx.enlist(connection, "bank"), 1))
    assert bank.balance() == 101


# -- the behaviour of the server itself ---------------------------------------------------------------


def error_code(connection: Any, sql: str) -> int:
    """Return the error number with which the server refuses ``sql``."""
    with pytest.raises(pymysql.err.MySQLError) as raised:
        connection.cursor().execute(sql)
    number: int = raised.value.args[0]
    return number


def test_only_preparing_session_can_commit_held_branch(bank: MariaDbBank) -> None:
    """Every other session gets 1397, each time."""
    for _ in range(50):
        made, session = prepare(bank)
        assert error_code(bank.other.connection, f"XA COMMIT {made.xid}") == 1397
        assert session.run(MY.commit_prepared_here(made)) is BranchStatus.COMMITTED
        session.close()
    assert bank.balance() == 150


def test_xa_commit_from_other_session_needs_autocommit(bank: MariaDbBank) -> None:
    made, session = prepare(bank)
    bank.disconnect(session)
    connection = bank.connect()  # autocommit is off, as PEP 249 requires
    assert error_code(connection, f"XA COMMIT {made.xid}") == 1400
    connection.autocommit(True)
    connection.cursor().execute(f"XA COMMIT {made.xid}")
    connection.close()
    assert bank.balance() == 101


def test_deadlock_victim_accepts_only_xa_rollback(bank: MariaDbBank) -> None:
    bank.sql("INSERT INTO accounts VALUES ('bob', 100)")
    bank.sql("CREATE TABLE big (x INT PRIMARY KEY)")
    bank.sql("INSERT INTO big SELECT seq FROM seq_1_to_200")
    made, rival, victim = gid.make(CLUSTER, TxId.new(), "bank"), bank.connect(), bank.connect()
    rival.begin()
    rival.cursor().execute("UPDATE big SET x = x + 1000")  # the server keeps the transaction with more changes
    rival.cursor().execute("UPDATE accounts SET amount = amount WHERE name = 'bob'")
    victim.cursor().execute(f"XA START {made.xid}")
    bank.add(victim, 1)
    crossing = threading.Thread(target=bank.add, args=(rival, 1))
    crossing.start()
    waiting = "SELECT 1 FROM information_schema.innodb_trx WHERE trx_state = 'LOCK WAIT'"
    while not bank.sql(waiting):
        time.sleep(0.15)  # the server updates this table every 100 ms
    assert error_code(victim, "UPDATE accounts SET amount = 0 WHERE name = 'bob'") == 1213
    crossing.join(20)
    rolled_back = {1399, 1402, 1614}
    assert error_code(victim, f"XA END {made.xid}") in rolled_back
    assert error_code(victim, f"XA PREPARE {made.xid}") in rolled_back
    victim.cursor().execute(f"XA ROLLBACK {made.xid}")
    rival.rollback()
    bank.add(victim, 1)
    victim.commit()
    assert bank.balance() == 101
    rival.close()
    victim.close()


def test_compound_statement_stops_at_first_error(bank: MariaDbBank) -> None:
    made, connection = gid.make(CLUSTER, TxId.new(), "bank"), bank.connect()
    session = drivers.session(connection, made.branch)
    session.run(MY.begin(made, checked=True))
    bank.sql(
        f"INSERT INTO raftcoord_marks (gid) VALUES ('{made}')"
    )  # of another session: XA PREPARE of our own is refused
    with pytest.raises(CannotPrepare, match="Duplicate"):
        session.run(MY.prepare(made, marks=True))
    assert not bank.prepared()
    session.run(MY.rollback(made, touched=True))
    connection.close()


@pytest.mark.parametrize("sql_mode", ["", "STRICT_ALL_TABLES"])
def test_prepare_rejects_switched_database(bank: MariaDbBank, sql_mode: str) -> None:
    """Even if that database has no marker table, the error names the cause."""
    made = gid.make(CLUSTER, TxId.new(), "bank")
    session = drivers.session(bank.connect(), made.branch)
    session.connection.query(f"SET sql_mode = '{sql_mode}'")
    place = session.run(MY.read_current_prefix())
    session.run(MY.begin(made, checked=True))
    bank.add(session.connection, 1)
    session.connection.select_db("information_schema")
    with pytest.raises(CannotPrepare, match="is not the resource's database"):
        session.run(MY.prepare(made, marks=True, place=place))
    session.run(MY.rollback(made, touched=True))
    session.close()
    assert not bank.prepared()
    assert bank.balance() == 100


def test_prepared_session_rejects_other_statements(bank: MariaDbBank) -> None:
    """So such a connection is closed, and never returned to its pool."""
    made, session = prepare(bank)
    for sql in ("SELECT * FROM accounts", "UPDATE accounts SET amount = 0", "BEGIN", "COMMIT", "ROLLBACK"):
        assert error_code(session.connection, sql) == 1399
    session.run(MY.rollback(made, touched=True))
    session.close()


def test_xa_commit_of_empty_branch_returns_rollback_error(bank: MariaDbBank) -> None:
    made, connection = gid.make(CLUSTER, TxId.new(), "bank"), bank.connect()
    for sql in (f"XA START {made.xid}", "SELECT * FROM accounts", f"XA END {made.xid}", f"XA PREPARE {made.xid}"):
        connection.cursor().execute(sql)
    bank.disconnect(drivers.session(connection, made.branch))
    assert error_code(bank.other.connection, f"XA COMMIT {made.xid}") == 1402


def test_xid_parts_are_limited_to_64_bytes(bank: MariaDbBank) -> None:
    connection, longest = bank.connect(), XA_PART_BYTES_MAX
    for xid in (f"'{'g' * longest}','{'b' * longest}'", gid.make("f" * 16, TxId.new(), "b" * 32).xid):
        for sql in (f"XA START {xid}", f"XA END {xid}", f"XA ROLLBACK {xid}"):
            connection.cursor().execute(sql)
    assert error_code(connection, f"XA START '{'g' * (longest + 1)}','b'")
    assert error_code(connection, f"XA START 'g','{'b' * (longest + 1)}'")
    connection.close()


def test_sql_error_carries_server_error_number(bank: MariaDbBank) -> None:
    with pytest.raises(SqlError) as raised:
        bank.other.execute(Statement("SELECT nothing"))
    assert raised.value.code == "1054"


@pytest.mark.parametrize("driver", ["asyncmy", *nightly("aiomysql")])
async def test_database_name_may_contain_special_characters(own_mariadb: DatabaseServer, driver: str) -> None:
    """Prepare compares the name, and some drivers insert values into the text of statements."""
    name, made = f"100% of `{driver}`; %s's ?", gid.make(CLUSTER, TxId.new(), "bank")
    quoted = name.replace("`", "``")
    with contextlib.closing(drivers.connect(own_mariadb.url(""))) as admin:
        cursor = admin.connection.cursor()
        cursor.execute(f"CREATE DATABASE `{quoted}`")
        cursor.execute(f"USE `{quoted}`")
        admin.run(MY.create_marker_table())
        connect = pytest.importorskip(driver).connect
        session = drivers.async_session(
            await connect(host="127.0.0.1", port=own_mariadb.port, user="root", db=name), made.branch
        )
        place = await session.run(MY.read_current_prefix())
        assert place == admin.run(MY.read_current_prefix())
        await session.run(MY.begin(made, checked=True))
        await session.run(MY.prepare(made, marks=True, place=place))
        assert await session.run(MY.commit_prepared_here(made)) is BranchStatus.COMMITTED
        await session.close()
        assert admin.run(MY.status_from_marker(made)) is BranchStatus.COMMITTED
        cursor.execute(f"DROP DATABASE `{quoted}`")

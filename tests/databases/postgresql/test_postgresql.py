"""Behaviour of PostgreSQL that can lose data, on a real server, and how raftcoord handles it."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import psycopg
import psycopg2
import pytest

from raftcoord import Aborted, AsyncClient, Client, ConfigError, LocalProtocolError, State, TxId
from raftcoord.config import Config
from raftcoord.databases import drivers, gid
from raftcoord.databases.gid import POSTGRESQL_BYTES_MAX, Gid
from raftcoord.databases.owners import Owner
from raftcoord.databases.postgresql.drivers.base import translate_error
from raftcoord.databases.postgresql.server import find
from raftcoord.databases.protocols import (
    BranchStatus,
    CannotPrepare,
    ConnectionLost,
    Occupied,
    Result,
    SqlError,
    SqlProgram,
    Statement,
)
from raftcoord.databases.registry import get_database
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import CLUSTER, OTHER_CLUSTER, PostgreSqlBank, SqliteBank
from tests.databases.connections import ASYNC, SYNC, add, connected, execute_sql, nightly
from tests.support.until import until

PG = get_database("postgresql").dialect


@pytest.fixture
def bank(pg: PostgreSqlBank) -> PostgreSqlBank:
    return pg


def new_gid(cluster: str = CLUSTER) -> Gid:
    return gid.make(cluster, TxId.new(), "bank")


def login(bank: PostgreSqlBank, name: str) -> str:
    """Return the URL of a new user, who is not a superuser and may change the bank's accounts."""
    user = f"{name}_{bank.database}"
    bank.sql(f"CREATE ROLE {user} LOGIN")
    bank.sql(f"GRANT SELECT, UPDATE ON accounts TO {user}")
    return bank.url.replace("postgres@", f"{user}@")


def prepare_branch(bank: PostgreSqlBank, *, marks: bool = True, cluster: str = CLUSTER, amount: int = 1) -> Gid:
    """Return a branch that adds ``amount``, prepared by a program that has died."""
    made = new_gid(cluster)
    connection = bank.connect()
    session = drivers.session(connection, made.branch)
    session.run(PG.begin(made, checked=False))
    if amount:
        bank.add(connection, amount)
    session.run(PG.prepare(made, marks=marks))
    connection.close()
    return made


def test_prepare_in_failed_transaction_silently_rolls_back(bank: PostgreSqlBank) -> None:
    """tpc_prepare raises no error either. Only the command tag shows it."""
    for connect in (psycopg.connect, psycopg2.connect):
        connection: Any = connect(bank.url)
        connection.tpc_begin(connection.xid(1, str(TxId.new()), "b"))
        with pytest.raises((psycopg.Error, psycopg2.Error)):
            connection.cursor().execute("SELECT 1/0")
        connection.tpc_prepare()
        assert not bank.sql("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
        connection.close()


def _single_statement(statement: Statement) -> SqlProgram[Result]:
    return (yield statement)


@pytest.mark.parametrize("driver", ["psycopg", *nightly("psycopg2", "pg8000")])
def test_swallowed_statement_error_aborts(
    postgresql: DatabaseServer, client: Client, driver: str, other: SqliteBank
) -> None:
    bank = PostgreSqlBank(postgresql)
    connect: Any = {
        "psycopg": lambda: psycopg.connect(bank.url),
        "psycopg2": lambda: psycopg2.connect(bank.url),
        "pg8000": lambda: __import__("pg8000.dbapi").dbapi.connect(
            host="127.0.0.1", port=postgresql.port, user="postgres", database=bank.database
        ),
    }[driver]
    for alone in (False, True):
        connection = connect()

        def block(connection: Any = connection, alone: bool = alone) -> None:
            with client.transaction() as tx:
                bank.add(tx.enlist(connection, "bank"), 1)
                if not alone:
                    other.add(tx.enlist(other.connect(), "other"), -1)
                with contextlib.suppress(Exception):  # the program's mistake
                    connection.cursor().execute("SELECT 1/0")

        with pytest.raises(Aborted, match="one of its statements failed") as raised:
            block()
        assert raised.value.branch == "bank"
        bank.add(connection, 0)  # the connection stays usable
        connection.close()
    assert (bank.balance(), other.balance()) == (100, 100)
    bank.close()


@pytest.mark.parametrize(("steps", "word"), [(PG.commit_one_phase, "COMMIT"), (PG.prepare, "PREPARE TRANSACTION")])
def test_command_tag_detects_failed_transaction(bank: PostgreSqlBank, steps: Any, word: str) -> None:
    """The second guard alone: the test answers the first statement itself, and sends only the second one."""
    made = new_gid()
    session = drivers.session(bank.connect(), made.branch)
    session.run(PG.begin(made, checked=False))
    with pytest.raises(psycopg.Error):
        session.connection.execute("SELECT 1/0")
    running = steps(made, marks=False) if word != "COMMIT" else steps(made, 9.0)
    statement = next(running)
    assert statement.sql.startswith(word)
    tag = session.execute(Statement(statement.sql)).tag
    assert tag == "ROLLBACK"
    with pytest.raises(CannotPrepare, match=f"responded to {word} with ROLLBACK"):
        running.send(Result([], tag, -1))
    session.close()


@pytest.mark.parametrize("connect", [psycopg.connect, psycopg2.connect], ids=["at once", "one by one"])
def test_failed_guard_statement_prevents_prepare(bank: PostgreSqlBank, connect: Any) -> None:
    """The first guard alone, even if all statements are sent at once: the transaction of another program is
    not prepared.
    """
    made = new_gid()
    session = drivers.session(connect(bank.url), made.branch)
    session.run(PG.begin(made, checked=False))
    session.connection.commit()
    bank.add(session.connection, 1)
    statement = next(PG.prepare(made, marks=True))
    with pytest.raises(SqlError, match="22011"):
        session.run(_single_statement(statement))
    assert not bank.prepared()
    session.close()
    assert bank.balance() == 100


@pytest.mark.parametrize("connect", [psycopg.connect, psycopg2.connect], ids=["psycopg", "psycopg2"])
def test_batched_statements_run_in_order(bank: PostgreSqlBank, connect: Any) -> None:
    session = drivers.session(connect(bank.url), new_gid().branch)
    many = Statement(
        "SELECT 1 FROM accounts WHERE amount = 8",
        ahead=("UPDATE accounts SET amount = 7", "UPDATE accounts SET amount = amount + 1"),
    )
    result = session.run(_single_statement(many))
    assert (result.tag, result.touched) == ("SELECT", 1)
    assert bank.balance() == 100
    session.clean()
    session.close()


def test_prepare_is_verified_without_command_tag(bank: PostgreSqlBank) -> None:
    """The last guard alone: the driver shows no command tag, and the server reported success for everything."""
    made = new_gid()
    steps = PG.prepare(made, marks=False)
    assert next(steps).sql == f"PREPARE TRANSACTION '{made}'"
    listing = steps.send(Result([], None, -1))
    with pytest.raises(CannotPrepare, match="does not list the branch"):
        steps.send(bank.other.execute(listing))


@pytest.mark.parametrize(
    "statement",
    ["LISTEN news", "NOTIFY news", "CREATE TEMPORARY TABLE t (x int)", "DECLARE c CURSOR WITH HOLD FOR SELECT 1"],
)
def test_unpreparable_work_aborts_with_reason(
    client: Client, bank: PostgreSqlBank, other: SqliteBank, statement: str
) -> None:
    connection = bank.connect()

    def block() -> None:
        with client.transaction() as tx:
            other.add(tx.enlist(other.connect(), "other"), -1)
            bank.add(tx.enlist(connection, "bank"), 1)
            connection.execute(statement)

    with pytest.raises(Aborted, match="cannot be prepared; use them outside the transaction") as raised:
        block()
    assert raised.value.branch == "bank"
    assert (bank.balance(), other.balance()) == (100, 100)
    bank.add(connection, 1)
    connection.commit()
    connection.close()


@pytest.mark.slow("starts a server with a setting of its own")
def test_disabled_prepare_is_reported_with_fix(client: Client) -> None:
    server = DatabaseServer("postgresql", settings={"max_prepared_transactions": "0"})
    try:
        server.start()
        connection = psycopg.connect(server.url())
        session = drivers.connect(server.url())
        session.run(session.dialect.create_marker_table())
        session.close()

        def write(tx: Any) -> None:
            assert tx.txid  # so that the branch is prepared
            tx.enlist(connection, "bank").execute("CREATE TABLE orders ()")

        with pytest.raises(ConfigError, match=r"max_prepared_transactions is 0.*ALTER SYSTEM SET"):
            client.run(write)
        assert connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
        session = drivers.connect(server.url())
        (finding, *_) = session.run(session.database.checks.check())
        assert finding.fatal
        assert "max_prepared_transactions" in finding.what
        session.close()
        connection.close()
    finally:
        server.stop()


@pytest.mark.parametrize("ending", ["commit", "rollback"])
def test_later_transaction_is_not_mistaken_for_branch(
    client: Client, bank: PostgreSqlBank, other: SqliteBank, ending: str
) -> None:
    """A pool that gets the connection back too early gives it to another task, which then works on it."""
    connection = bank.connect()

    def block() -> None:
        with client.transaction() as tx:
            other.add(tx.enlist(other.connect(), "other"), -1)
            tx.enlist(connection, "bank")
            getattr(connection, ending)()
            bank.add(connection, 1)

    with pytest.raises(LocalProtocolError, match=r"'bank'.*was ended inside the block"):
        block()
    assert (bank.balance(), other.balance()) == (100, 100)
    assert not bank.prepared()
    assert not other.prepared()
    connection.close()


def test_marker_shows_whether_missing_branch_was_committed(bank: PostgreSqlBank) -> None:
    committed = prepare_branch(bank)
    assert bank.other.run(PG.commit_prepared(committed)) is BranchStatus.COMMITTED
    assert bank.other.run(PG.commit_prepared(committed)) is BranchStatus.COMMITTED
    rolled_back = prepare_branch(bank)
    bank.sql(f"ROLLBACK PREPARED '{rolled_back}'")  # by hand
    assert bank.other.run(PG.commit_prepared(rolled_back)) is BranchStatus.ABSENT
    assert bank.other.run(PG.rollback_prepared(committed)) is BranchStatus.COMMITTED
    assert bank.balance() == 101


def test_status_is_unknown_without_marker_table(postgresql: DatabaseServer) -> None:
    bank = PostgreSqlBank(postgresql, marks=False)
    made = prepare_branch(bank, marks=False)
    assert bank.other.run(PG.commit_prepared(made)) is BranchStatus.COMMITTED
    assert bank.other.run(PG.commit_prepared(made)) is BranchStatus.UNKNOWN
    bank.close()


def test_other_database_lists_but_cannot_finish_branch(bank: PostgreSqlBank, postgresql: DatabaseServer) -> None:
    made = prepare_branch(bank)
    stranger = drivers.connect(postgresql.url())
    (listed,) = [each for each in stranger.run(PG.list_prepared(CLUSTER)) if each.gid == made]
    assert (listed.here, listed.database) == (False, bank.database)
    assert listed.age_s is not None
    assert 0 <= listed.age_s < 30
    with pytest.raises(SqlError) as raised:
        stranger.run(PG.commit_prepared(made))
    assert raised.value.code in ("0A000", "55000")
    assert bank.other.run(PG.rollback_prepared(made)) is BranchStatus.ABSENT
    stranger.close()


def test_list_prepared_filters_by_cluster(bank: PostgreSqlBank) -> None:
    mine, second = prepare_branch(bank), prepare_branch(bank, cluster=OTHER_CLUSTER, amount=0)
    assert [each.gid for each in bank.other.run(PG.list_prepared(CLUSTER))] == [mine]
    assert [each.gid for each in bank.other.run(PG.list_prepared(OTHER_CLUSTER))] == [second]
    assert {each.gid for each in bank.other.run(PG.list_prepared(None))} >= {mine, second}
    for each in (mine, second):
        assert bank.other.run(PG.rollback_prepared(each)) is BranchStatus.ABSENT


def test_markers_are_deleted_by_age_and_cluster(bank: PostgreSqlBank) -> None:
    made = prepare_branch(bank)
    bank.other.run(PG.commit_prepared(made))
    later = TxId.new(made.txid.ms + 1000)
    assert bank.other.run(PG.delete_old_markers(OTHER_CLUSTER, later)) == 0
    assert bank.other.run(PG.delete_old_markers(CLUSTER, TxId.new(made.txid.ms - 1000))) == 0
    assert bank.other.run(PG.delete_old_markers(CLUSTER, later)) == 1
    assert bank.other.run(PG.read_branch_status(made)) is BranchStatus.ABSENT


def test_search_path_does_not_hide_marker_table(client: Client, bank: PostgreSqlBank, other: SqliteBank) -> None:
    bank.sql("CREATE SCHEMA tenant")
    connection = bank.connect()
    with client.transaction() as tx:
        bank.add(tx.enlist(connection, "bank"), 1)
        other.add(tx.enlist(other.connect(), "other"), -1)
        connection.execute("SET search_path = tenant")
    assert (
        bank.other.run(PG.read_branch_status(gid.make(client.cluster_id(), tx.txid, "bank"))) is BranchStatus.COMMITTED
    )
    connection.close()


def test_server_without_libxml_is_supported(client: Client, bank: PostgreSqlBank, other: SqliteBank) -> None:
    """That is the default of configure.

    The test makes all functions for XML fail by taking away permission to use them.
    """
    bank.sql("REVOKE EXECUTE ON FUNCTION query_to_xml FROM PUBLIC")
    owner, url = Owner(client.cluster_id(), "bank"), login(bank, "clerk")
    bank.other.run(PG.add_owner(owner))
    session = drivers.connect(url)
    assert session.run(PG.read_owners()) == {owner}
    session.close()
    with psycopg.connect(url) as connection, client.transaction() as tx:
        bank.add(tx.enlist(connection, "bank"), 1)
        other.add(tx.enlist(other.connect(), "other"), -1)
    assert (bank.balance(), other.balance()) == (101, 99)


def test_custom_row_factory_is_supported(client: Client, bank: PostgreSqlBank, other: SqliteBank) -> None:
    connection = psycopg.connect(bank.url, row_factory=psycopg.rows.dict_row)
    with client.transaction() as tx:
        bank.add(tx.enlist(connection, "bank"), 1)
        other.add(tx.enlist(other.connect(), "other"), -1)
    assert client.status(tx.txid).state is State.COMMITTED
    connection.close()


PARTITIONED = (
    "CREATE TABLE paid (n int) PARTITION BY RANGE (n); CREATE TABLE old PARTITION OF paid FOR VALUES FROM (0) TO (10); "
    "CREATE TABLE new PARTITION OF paid FOR VALUES FROM (10) TO (20); INSERT INTO paid VALUES (1), (11)"
)


@pytest.mark.parametrize(
    ("before", "during", "table", "count"),
    [
        (
            "CREATE TABLE paid AS SELECT 1 AS n",
            "CREATE TABLE next AS TABLE paid; DROP TABLE paid; ALTER TABLE next RENAME TO paid",
            "paid",
            0,
        ),
        (PARTITIONED, "DROP TABLE old", "paid", 1),
        (PARTITIONED, "ALTER TABLE paid DETACH PARTITION old", "paid", 1),
        (
            f"{PARTITIONED}; CREATE TABLE more AS SELECT 21 AS n",
            "ALTER TABLE paid ATTACH PARTITION more FOR VALUES FROM (20) TO (30)",
            "paid",
            3,
        ),
        (
            "CREATE TABLE paid (n int); CREATE TABLE old () INHERITS (paid); INSERT INTO old VALUES (1)",
            "DROP TABLE old",
            "paid",
            0,
        ),
        (PARTITIONED, "INSERT INTO paid VALUES (2)", "", 2),
    ],
    ids=["replaced", "partition dropped", "partition detached", "partition attached", "child dropped", "rows only"],
)
def test_snapshot_detects_replaced_or_truncated_table(
    bank: PostgreSqlBank, before: str, during: str, table: str, count: int
) -> None:
    """PostgreSQL, section 13.6, Caveats. Nightly jobs that load or delete data do this."""
    made = new_gid()
    bank.other.run(PG.add_owner(Owner(made.cluster, made.branch)))
    bank.other.execute(Statement(before))
    session = drivers.session(bank.connect(), made.branch)
    session.run(PG.begin_snapshot(made))
    bank.other.execute(Statement(during))
    assert session.connection.execute("SELECT count(*) FROM paid").fetchone() == (count,)
    with pytest.raises(Occupied, match=f"table {table} during the block") if table else contextlib.nullcontext():
        session.run(PG.check_snapshot())
    session.close()


ISOLATION = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"


@pytest.mark.parametrize("driver", [name for name, (kind, _) in SYNC.items() if kind == "postgresql"])
def test_isolation_level_can_be_set_in_block(client: Client, bank: PostgreSqlBank, driver: str) -> None:
    """PostgreSQL refuses that after a query. enlist runs a query only the first time on a connection."""
    bank.sql(f"INSERT INTO raftcoord.marks VALUES ('{Owner(client.cluster_id(), 'bank')}') ON CONFLICT DO NOTHING")
    connection = SYNC[driver][1](bank)
    for _ in range(2):
        with client.transaction() as tx:
            cursor = tx.enlist(connection, "bank").cursor()
            cursor.execute(ISOLATION)
            bank.add(connection, 1)
            cursor.execute("SHOW transaction_isolation")
            assert tuple(cursor.fetchone()) == ("serializable",)
    assert bank.balance() == 102
    connection.close()


@pytest.mark.parametrize("driver", [name for name, (kind, _) in ASYNC.items() if kind == "postgresql"])
async def test_isolation_level_can_be_set_in_async_block(config: Config, bank: PostgreSqlBank, driver: str) -> None:
    async with AsyncClient.from_config(config) as client, connected(ASYNC[driver], bank) as connection:
        for _ in range(2):
            async with client.transaction() as tx:
                await tx.enlist(connection, "bank")
                await execute_sql(connection, ISOLATION)
                await add(connection, 1)
    assert bank.balance() == 102


@pytest.fixture(scope="module")
def counting() -> Iterator[DatabaseServer]:
    """A server that counts statements by their text, with constants in queries replaced."""
    if not [*(find().parent / "lib").rglob("pg_stat_statements.*")]:
        pytest.skip("this PostgreSQL has no pg_stat_statements")
    server = DatabaseServer("postgresql", settings={"shared_preload_libraries": "pg_stat_statements"})
    try:
        server.start()
        yield server
    finally:
        server.stop()


def test_only_statements_with_gid_add_rows_to_pg_stat_statements(
    client: Client, counting: DatabaseServer, other: SqliteBank
) -> None:
    """Before PostgreSQL 17 it stores the gids in CALL, PREPARE TRANSACTION and COMMIT PREPARED, and before 18
    those in SET.
    """
    bank, counts = PostgreSqlBank(counting), []
    bank.sql("CREATE EXTENSION pg_stat_statements")
    connection, file = bank.connect(), other.connect()
    for _ in range(3):
        with client.transaction() as tx:
            bank.add(tx.enlist(connection, "bank"), 1)
            other.add(tx.enlist(file, "other"), -1)
        counts += bank.sql(
            "SELECT count(*) FROM pg_stat_statements "
            "WHERE query !~ '(CALL|PREPARE TRANSACTION|COMMIT PREPARED|SET LOCAL)'"
        )
    assert counts[1] == counts[2]
    connection.close()
    bank.close()


def test_busy_branch_error_is_explained(counting: DatabaseServer) -> None:
    """The other session waits for a synchronous standby that does not exist."""
    bank = PostgreSqlBank(counting)
    made, other = prepare_branch(bank), drivers.connect(bank.url)
    bank.sql("ALTER SYSTEM SET synchronous_standby_names = 'nobody'")
    bank.sql("SELECT pg_reload_conf()")
    ending = threading.Thread(target=other.run, args=(PG.commit_prepared(made),))
    until(lambda: other.execute(Statement("SHOW synchronous_standby_names", reads=True)).rows == [("nobody",)])
    try:
        bank.sql("CHECKPOINT")  # set by the process that makes commits wait, after it has read the setting
        ending.start()
        waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        until(lambda: bank.sql(waiting))
        with pytest.raises(SqlError) as raised:
            bank.other.run(PG.commit_prepared(made))
    finally:
        bank.sql("ALTER SYSTEM RESET synchronous_standby_names")
        bank.sql("SELECT pg_reload_conf()")
        ending.join()
    assert raised.value.code == "55000"
    assert "another session is finishing the branch" in get_database("postgresql").format_error(raised.value)
    assert bank.balance() == 101
    other.close()
    bank.close()


def test_dropped_database_counts_as_connection_lost() -> None:
    """57P04, which a standby sends."""
    for code in ("57P01", "57P02", "57P03", "57P04", "57P05"):
        assert isinstance(translate_error(Exception("terminating connection"), code), ConnectionLost)


def test_repeated_init_needs_no_create_privilege(bank: PostgreSqlBank) -> None:
    """CREATE SCHEMA IF NOT EXISTS needs permission to create schemas even if the schema exists."""
    session = drivers.connect(login(bank, "clerk"))
    session.run(PG.create_marker_table())
    assert "lacks privileges on raftcoord.marks: DELETE" in " ".join(
        each.what for each in session.run(session.database.checks.check())
    )
    bank.sql("DROP TABLE raftcoord.marks")
    with pytest.raises(SqlError) as raised:
        session.run(PG.create_marker_table())
    assert raised.value.code == "42501"
    session.close()


# -- the behaviour of the server itself ---------------------------------------------------------------


def error_code(bank: PostgreSqlBank, sql: str) -> str:
    """Return the SQLSTATE with which the server refuses ``sql``."""
    with pytest.raises(SqlError) as raised:
        bank.other.execute(Statement(sql, outside=True))
    return raised.value.code


def test_finishing_branch_twice_raises_undefined_object(bank: PostgreSqlBank) -> None:
    made = prepare_branch(bank)
    bank.sql(f"COMMIT PREPARED '{made}'")
    assert error_code(bank, f"COMMIT PREPARED '{made}'") == "42704"
    assert error_code(bank, f"ROLLBACK PREPARED '{made}'") == "42704"
    assert bank.balance() == 101


def test_only_owner_or_superuser_can_finish_branch(bank: PostgreSqlBank) -> None:
    bank.sql(f"CREATE ROLE clerk_{bank.database} LOGIN")
    mine = prepare_branch(bank)
    clerk = drivers.connect(bank.url.replace("postgres@", f"clerk_{bank.database}@"))
    with pytest.raises(SqlError) as raised:
        clerk.run(PG.commit_prepared(mine))
    assert raised.value.code == "42501"
    assert bank.other.run(PG.read_branch_status(mine)) is BranchStatus.PREPARED
    theirs = new_gid()
    for sql in ("BEGIN", f"PREPARE TRANSACTION '{theirs}'"):
        clerk.execute(Statement(sql))
    assert bank.other.run(PG.rollback_prepared(theirs)) is BranchStatus.ABSENT
    assert bank.other.run(PG.commit_prepared(mine)) is BranchStatus.COMMITTED
    clerk.close()


def test_gid_has_fewer_than_200_bytes(bank: PostgreSqlBank) -> None:
    longest = "g" * POSTGRESQL_BYTES_MAX
    for sql in ("BEGIN", f"PREPARE TRANSACTION '{longest}'", f"ROLLBACK PREPARED '{longest}'", "BEGIN"):
        bank.other.execute(Statement(sql))
    assert error_code(bank, f"PREPARE TRANSACTION '{longest}g'") == "22023"
    bank.other.execute(Statement("ROLLBACK"))


@pytest.mark.parametrize("what", ["LISTEN news", "CREATE TEMPORARY TABLE t (x int)"])
def test_listen_and_temp_tables_cannot_be_prepared(bank: PostgreSqlBank, what: str) -> None:
    for sql in ("BEGIN", what):
        bank.other.execute(Statement(sql))
    assert error_code(bank, f"PREPARE TRANSACTION '{new_gid()}'") == "0A000"
    assert not bank.prepared()


def test_commit_prepared_fails_in_other_database(bank: PostgreSqlBank, postgresql: DatabaseServer) -> None:
    made, elsewhere = prepare_branch(bank), PostgreSqlBank(postgresql)
    assert error_code(elsewhere, f"COMMIT PREPARED '{made}'") == "0A000"
    elsewhere.close()
    assert bank.other.run(PG.rollback_prepared(made)) is BranchStatus.ABSENT


def test_serialization_failure_at_prepare_suggests_retry(
    client: Client, bank: PostgreSqlBank, other: SqliteBank
) -> None:
    bank.sql("INSERT INTO accounts VALUES ('bob', 100)")
    mine, rival = bank.connect(), bank.connect()
    for connection in (mine, rival):
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE

    def block() -> None:
        with client.transaction() as tx:
            other.add(tx.enlist(other.connect(), "other"), -1)
            tx.enlist(mine, "bank")
            mine.execute("SELECT sum(amount) FROM accounts WHERE name = 'bob'")
            bank.add(mine, 1)
            rival.execute("SELECT sum(amount) FROM accounts WHERE name = 'alice'")
            rival.execute("UPDATE accounts SET amount = amount + 1 WHERE name = 'bob'")
            rival.commit()

    with pytest.raises(Aborted, match=r"\(40001\); try the transaction again"):
        block()
    assert (bank.balance(), other.balance()) == (100, 100)
    assert not bank.prepared()
    mine.close()
    rival.close()


@pytest.mark.parametrize(
    "change",
    [
        "DROP PROCEDURE raftcoord.mark",
        "REVOKE EXECUTE ON PROCEDURE raftcoord.mark FROM PUBLIC",
        "ALTER PROCEDURE raftcoord.mark SECURITY DEFINER",
        "CREATE OR REPLACE PROCEDURE raftcoord.mark(text) LANGUAGE plpgsql AS 'BEGIN END'",
    ],
)
def test_modified_marker_procedure_is_not_used(bank: PostgreSqlBank, change: str) -> None:
    with bank.connect() as connection, connection.transaction(force_rollback=True):
        session = drivers.session(connection, new_gid().branch)
        assert session.run(PG.choose_fastest()) is not PG
        connection.execute(change)
        assert session.run(PG.choose_fastest()) is PG


def test_connection_recovers_from_dropped_marker_procedure(postgresql: DatabaseServer, client: Client) -> None:
    bank = PostgreSqlBank(postgresql)
    bank.sql(f"INSERT INTO raftcoord.marks VALUES ('{Owner(client.cluster_id(), 'bank')}') ON CONFLICT DO NOTHING")

    def pay() -> list[Any]:
        with client.transaction() as tx:
            bank.add(tx.enlist(connection, "bank"), 1)
            connection.execute("DEALLOCATE ALL")
            made = gid.make(client.cluster_id(), tx.txid, "bank")
        return bank.sql(f"SELECT 1 FROM raftcoord.marks WHERE gid = '{made}'")

    with bank.connect() as connection:
        assert pay()
        assert pay()  # the procedure is used from the second branch on
        bank.sql("DROP PROCEDURE raftcoord.mark")
        with pytest.raises(Aborted, match="try the transaction again"):
            pay()
        assert pay()

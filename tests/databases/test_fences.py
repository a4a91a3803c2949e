"""``tx.fence``: a program that has lost its lock without noticing changes nothing, in any kind of database."""

import asyncio
import contextlib
from collections.abc import Iterator
from typing import Any

import pytest

import raftcoord
from raftcoord import AbortCause, Aborted, AsyncClient, Client, LocalProtocolError, LockLost
from raftcoord.client.txn import fences as block_fences
from raftcoord.config import Config
from raftcoord.databases import drivers, registry
from raftcoord.databases.fences import advance_fence, ensure_table
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import CannotPrepare, Result, SqlError, SqlProgram, Statement
from raftcoord.types import Branch
from tests.databases.banks import Bank, MariaDbBank
from tests.databases.connections import ASYNC, ON_MYSQL, SERVERS, SYNC, Made, add, connected, nightly, sync_drivers
from tests.databases.stale_lock import StaleLock
from tests.support.pages import block


@pytest.fixture(params=["psycopg", "pymysql", "sqlite3"])
def driver(request: pytest.FixtureRequest) -> Made:
    """The driver that the ``bank`` fixture uses."""
    made: Made = {**ASYNC, **SYNC}[request.param.removesuffix(ON_MYSQL)]
    return made


@pytest.fixture
def fenced(bank: Bank) -> Iterator[Bank]:
    """A bank that has the fence table."""
    with contextlib.closing(drivers.connect(bank.url)) as session:
        ensure_table(session)
        ensure_table(session)
    yield bank
    bank.sql(f"DROP TABLE {bank.dialect.home}rc_fences")


def tokens(client: Client) -> list[Any]:
    """Return the fencing tokens of two successive lock holders."""
    found = []
    for _ in range(2):
        with client.lock("alice") as lock:
            found.append(StaleLock(lock.names, lock.token))
    return found


def work(client: Client, connection: Any, lock: Any, amount: int) -> None:
    with client.transaction() as tx:
        ours = tx.enlist(connection, "bank")
        asyncio.run(add(ours, amount))
        tx.fence("bank", lock)


def goes_on_all_the_same(client: Client, connection: Any, lock: Any) -> None:
    with client.transaction() as tx:
        asyncio.run(add(tx.enlist(connection, "bank"), 100000))
        with contextlib.suppress(LockLost):
            tx.fence("bank", lock)


def test_stale_lock_holder_commits_nothing(client: Client, fenced: Bank, driver: Made) -> None:
    before, (first, second) = fenced.balance(), tokens(client)
    with contextlib.closing(driver[1](fenced)) as connection:
        work(client, connection, first, 1)
        work(client, connection, first, 10)
        work(client, connection, second, 100)
        with pytest.raises(LockLost, match="the transaction was not committed"):
            work(client, connection, first, 1000)
        work(client, connection, second, 10000)
        with pytest.raises(Aborted, match="a later holder"):
            goes_on_all_the_same(client, connection, first)
    assert fenced.balance() - before == 10111


def test_documented_cleanup_keeps_the_fences_of_running_programs(client: Client, fenced: Bank, driver: Made) -> None:
    table = f"{fenced.dialect.home}rc_fences"
    with contextlib.closing(driver[1](fenced)) as connection:
        for name in ("alice", "bob"):
            with client.lock(name) as lock:
                work(client, connection, lock, 1)
        ((noted,),) = fenced.sql(f"SELECT max(token) FROM {table}")
        first, second = tokens(client)  # the holders after the deploy
        work(client, connection, second, 1)
        delete = block("sql", "DELETE FROM raftcoord.rc_fences")
        fenced.sql(delete.replace("raftcoord.rc_fences", table).replace("90210", str(noted)))
        assert [int(token) for (token,) in fenced.sql(f"SELECT token FROM {table}")] == [second.token]
        with pytest.raises(LockLost):
            work(client, connection, first, 1000)
        with client.lock("bob") as lock:
            work(client, connection, lock, 1)
    assert fenced.balance() == 104


def test_transaction_lock_fences_stale_holder(client: Client, fenced: Bank, driver: Made) -> None:
    first, _ = tokens(client)
    with contextlib.closing(driver[1](fenced)) as connection:
        with client.transaction(locks=["alice"]) as tx:
            asyncio.run(add(tx.enlist(connection, "bank"), 1))
            tx.fence("bank")
        with pytest.raises(LockLost):
            work(client, connection, first, 1000)
        work(client, connection, tokens(client)[0], 10)
    assert fenced.balance() == 111


def test_interrupted_fence_aborts_transaction(
    client: Client, fenced: Bank, driver: Made, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C, an alarm or asyncio.timeout() came after the row was changed and before its result was read."""

    def interrupted(*given: Any) -> SqlProgram[int]:
        yield next(advance_fence(*given))
        raise KeyboardInterrupt

    def goes_on() -> None:
        with client.transaction() as tx:
            asyncio.run(add(tx.enlist(connection, "bank"), 1000))
            with contextlib.suppress(KeyboardInterrupt):
                tx.fence("bank", first)

    first, second = tokens(client)
    with contextlib.closing(driver[1](fenced)) as connection:
        work(client, connection, second, 1)
        monkeypatch.setattr(block_fences, advance_fence.__name__, interrupted)
        with pytest.raises(Aborted, match="interrupted"):
            goes_on()
    assert fenced.balance() == 101


def test_fence_protects_reads_from_stale_holder(client: Client, fenced: Bank, driver: Made) -> None:
    """Otherwise the new holder would work without the changes of the earlier one."""
    first, second = tokens(client)
    with contextlib.closing(driver[1](fenced)) as connection, contextlib.closing(driver[1](fenced)) as late:
        with client.transaction() as tx:
            tx.enlist(connection, "bank")
            tx.fence("bank", second)
        read = fenced.balance()
        with pytest.raises(LockLost):
            work(client, late, first, 1000)
        work(client, connection, second, 1)
    assert fenced.balance() == read + 1


@pytest.mark.filterwarnings("ignore:transaction.. inside")  # it plays two programs in one thread
@pytest.mark.parametrize("is_named", [True, False], ids=["named", "unnamed"])
@pytest.mark.parametrize("driver", ["psycopg", "pymysql"], indirect=True)
def test_reads_after_fence_see_earlier_commits(client: Client, fenced: Bank, driver: Made, is_named: bool) -> None:
    """The check of a new connection's marker table must not take the transaction's snapshot."""
    if is_named:
        fenced.other.run(fenced.dialect.add_owner(Owner(client.cluster_id(timeout=20), "bank")))
    first, second = tokens(client)
    with (
        contextlib.closing(driver[1](fenced)) as connection,
        contextlib.closing(driver[1](fenced)) as late,
        client.transaction() as tx,
    ):
        cursor = tx.enlist(connection, "bank").cursor()
        with raftcoord.separately():
            work(client, late, first, 1000)
        tx.fence("bank", second)
        cursor.execute("SELECT amount FROM accounts WHERE name = 'alice'")
        assert cursor.fetchone() == (1100,)


@pytest.mark.parametrize("is_ours", [True, False], ids=["of the transaction", "of a framework"])
def test_rolled_back_fence_aborts_transaction(client: Client, fenced: Bank, driver: Made, is_ours: bool) -> None:
    """PostgreSQL releases its row at once. So an earlier holder can pass, and the rows read inside may be old."""
    first, second = tokens(client)

    def overtaken() -> None:
        with client.transaction() as tx:
            ours = tx.enlist(connection, "bank")
            with contextlib.suppress(ZeroDivisionError), tx.savepoint() if is_ours else a_savepoint_on(ours):
                tx.fence("bank", second)
                raise ZeroDivisionError
            if driver[0] == "psycopg":
                with raftcoord.separately():
                    work(client, other, first, 1000)
            tx.fence("bank", second)
            asyncio.run(add(ours, 10))

    with contextlib.closing(driver[1](fenced)) as connection, contextlib.closing(driver[1](fenced)) as other:
        with pytest.raises(Aborted, match="the fence was rolled back"):
            overtaken()
        assert fenced.balance() == (1100 if driver[0] == "psycopg" else 100)


@contextlib.contextmanager
def a_savepoint_on(connection: Any) -> Iterator[None]:
    """Set a savepoint with plain SQL, as frameworks do."""
    connection.cursor().execute("SAVEPOINT theirs")
    try:
        yield
    except BaseException:
        connection.cursor().execute("ROLLBACK TO SAVEPOINT theirs")
        raise


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_fence_check_does_not_mask_failed_statement(client: Client, fenced: Bank, driver: Made) -> None:
    def swallows() -> None:
        with client.transaction() as tx:
            ours = tx.enlist(connection, "bank")
            tx.fence("bank", tokens(client)[0])
            with contextlib.suppress(Exception):
                ours.execute("SELECT nonsense")

    with (
        contextlib.closing(driver[1](fenced)) as connection,
        pytest.raises(Aborted, match="one of its statements failed"),
    ):
        swallows()


def test_fence_survives_rollback_to_later_savepoint(client: Client, fenced: Bank, driver: Made) -> None:
    _, second = tokens(client)
    with contextlib.closing(driver[1](fenced)) as connection, client.transaction() as tx:
        ours = tx.enlist(connection, "bank")
        tx.fence("bank", second)
        with contextlib.suppress(ZeroDivisionError), tx.savepoint():
            tx.fence("bank", second)
            raise ZeroDivisionError
        asyncio.run(add(ours, 10))
    assert fenced.balance() == 110


def test_lost_lock_prevents_commit(client: Client, fenced: Bank, driver: Made) -> None:
    """The client detects the expiry by its own clock, before the fence shows it."""

    class Lost:
        names = ("alice",)

        @property
        def token(self) -> int:
            raise LockLost("the lock alice is lost")

    with contextlib.closing(driver[1](fenced)) as connection, pytest.raises(Aborted, match="the lock alice is lost"):
        goes_on_all_the_same(client, connection, Lost())
    assert fenced.balance() == 100


def test_reacquired_lock_requires_new_transaction(client: Client, fenced: Bank, driver: Made) -> None:
    """Rows that it read before may be old, and the fence cannot show that: the other holder has not passed it yet."""
    first, second = tokens(client)

    def twice() -> None:
        with client.transaction() as tx:
            asyncio.run(add(tx.enlist(connection, "bank"), 1000))
            tx.fence("bank", first)
            tx.fence("bank", second)

    with contextlib.closing(driver[1](fenced)) as connection, pytest.raises(LockLost, match="was released or lost"):
        twice()
    assert fenced.balance() == 100


def test_stale_holder_cannot_use_other_database_fence(client: Client, my: MariaDbBank) -> None:
    """The connection has switched to the other database, through USE or a pool."""
    elsewhere = MariaDbBank(my.server)
    for bank in (my, elsewhere):
        ensure_table(bank.other)
    first, second = tokens(client)
    with contextlib.closing(my.connect()) as connection, contextlib.closing(my.connect()) as late:
        work(client, connection, second, 1)

        def work_elsewhere() -> None:
            with client.transaction() as tx:
                my.add(tx.enlist(late, "bank"), 1000)
                late.select_db(elsewhere.database)
                tx.fence("bank", first)

        with pytest.raises(LockLost):
            work_elsewhere()
    assert my.balance() == 101
    elsewhere.close()


@pytest.mark.parametrize("driver", sync_drivers(*SERVERS), indirect=True)
def test_concurrently_created_fence_is_not_bypassed(
    fenced: Bank, driver: Made, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its row would not be updated, and a holder between the two could still commit."""
    other = drivers.connect(fenced.url)
    with contextlib.closing(driver[1](fenced)) as connection, contextlib.closing(other):
        if driver[0] == "mariadb":  # otherwise it also locks the gap where the row is missing
            connection.cursor().execute("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED")
        session = drivers.session(connection, Branch("bank"))
        execute, earlier = session.execute, [advance_fence(other.database, "alice", 5, 5)]

        def overtaken(statement: Statement) -> Result:
            result = execute(statement)
            while earlier:
                other.run(earlier.pop())
            return result

        monkeypatch.setattr(session, "execute", overtaken)
        with pytest.raises(CannotPrepare, match="a concurrent transaction created the fence"):
            session.run(advance_fence(other.database, "alice", 7, 7))
        connection.rollback()
        assert session.run(advance_fence(other.database, "alice", 7, 7)) == 7
        connection.commit()
        assert other.run(advance_fence(other.database, "alice", 6, 6)) == 7


@pytest.mark.parametrize(
    ("kind", "code", "cause"),
    [("postgresql", "40001", AbortCause.SERIALIZATION), ("mariadb", "1213", AbortCause.DEADLOCK)],
)
def test_conflict_on_new_fence_is_transient(kind: str, code: str, cause: AbortCause) -> None:
    """In MariaDB two transactions that find no row lock the same gap, and both want to insert there."""
    steps = advance_fence(registry.get_database(kind), "alice", 2, 2)
    next(steps)
    assert "INSERT" in steps.send(Result([], None, 0)).sql
    with pytest.raises(CannotPrepare) as refused:
        steps.throw(SqlError(code, "deadlock"))
    assert refused.value.cause is cause


@pytest.mark.parametrize(("kind", "code"), [("postgresql", "23505"), ("mariadb", "1062")])
def test_duplicate_fence_creation_is_transient(kind: str, code: str) -> None:
    """The newest holder may be the one that is refused."""
    steps, nothing = advance_fence(registry.get_database(kind), "alice", 2, 2), Result([], None, 0)
    assert "UPDATE" in next(steps).sql
    assert "INSERT" in steps.send(nothing).sql
    with pytest.raises(CannotPrepare, match="try again") as refused:
        steps.throw(SqlError(code, "duplicate key"))
    assert refused.value.cause is AbortCause.SERIALIZATION


def test_fence_setup_errors_include_advice(client: Client, bank: Bank, driver: Made) -> None:
    with contextlib.closing(driver[1](bank)) as connection:
        with pytest.raises(LocalProtocolError, match="no branch 'bank' is enlisted"), client.transaction() as tx:
            tx.fence("bank", tokens(client)[0])
        with pytest.raises(LocalProtocolError, match="holds no locks"), client.transaction() as tx:
            tx.fence("bank")
        with pytest.raises(Aborted, match="raftcoord lock init"):
            work(client, connection, tokens(client)[0], 1)


@pytest.mark.parametrize("driver", ["asyncpg", *nightly("asyncmy")], indirect=True)
async def test_fences_work_on_async_connections(config: Config, fenced: Bank, driver: Made) -> None:
    async with AsyncClient.from_config(config) as client, connected(driver, fenced) as connection:

        async def work(lock: Any, amount: int) -> None:
            async with client.transaction() as tx:
                await add(await tx.enlist(connection, "bank"), amount)
                await tx.fence("bank", lock)

        async with client.lock("alice") as lock:
            earlier = StaleLock(lock.names, lock.token)
            await work(lock, 1)
            with pytest.raises(LockLost):
                await work(StaleLock(lock.names, lock.token - 1), 10)
            await work(lock, 100)
        async with client.transaction(locks=["alice"]) as tx:
            await add(await tx.enlist(connection, "bank"), 1000)
            await tx.fence("bank")
        with pytest.raises(LockLost):
            await work(earlier, 10000)
    assert fenced.balance() == 1201

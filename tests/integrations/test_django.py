"""Django over two real databases: its state is correct, and results and hooks match the committed data."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import Aborted, Client, InDoubt, LocalProtocolError, State, TxId, Unavailable, separately
from raftcoord.databases import drivers
from raftcoord.databases.fences import ensure_table
from tests.databases.prepared_branches import stranded
from tests.integrations.site import BRANCHES, Site, atomic_block
from tests.integrations.stop_points import STOPS
from tests.integrations.world import HookedClient, kill_case

pytest.importorskip("django")


@pytest.fixture
def decorate(client: Client, site: Site) -> Iterator[Callable[..., Any]]:
    """Returns ``@atomic`` for the given aliases, or for BRANCHES."""
    from raftcoord.django import atomic, runtime

    with runtime.override_client(client):
        yield lambda aliases=BRANCHES: atomic(*aliases, timeout=60)


def on_commit(told: list[str], word: str, alias: str = "default") -> None:
    from django.db import transaction

    transaction.on_commit(lambda: told.append(word), using=alias)


def test_block_commits_both_databases_and_then_runs_hooks(client: Client, site: Site) -> None:
    events: list[Any] = []
    with atomic_block(client) as tx:
        site.pay()
        on_commit(events, "orders", "orders_db")
        on_commit(events, "ledger")
        from django.db import transaction

        transaction.on_commit(lambda: events.append(site.balances()))
        assert events == []
        assert site.balances() == (100, 100)
    assert events == ["ledger", (90, 110), "orders"]
    assert client.status(tx.txid).state is State.COMMITTED
    assert not site.prepared(client)


def test_lock_wait_on_prepared_row_times_out(client: Client, site: Site) -> None:
    from django.db import OperationalError

    with stranded(site.ledger), pytest.raises(OperationalError, match="timeout"), atomic_block(client, timeout=1):
        site.pay()
    assert site.balances() == (100, 100)


def test_exception_rolls_back_and_skips_hooks(client: Client, site: Site) -> None:
    events: list[str] = []

    def block() -> None:
        with atomic_block(client):
            site.pay()
            on_commit(events, "never")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        block()
    assert (site.balances(), events) == ((100, 100), [])
    with atomic_block(client):
        site.pay()
    assert (site.balances(), events) == ((90, 110), [])


@pytest.mark.parametrize("alias", BRANCHES)
def test_failed_savepoint_rolls_back_databases_and_hooks(client: Client, site: Site, alias: str) -> None:
    """Django marks the whole block as broken when a row cannot be saved."""
    from django.db import IntegrityError, transaction

    ran: list[str] = []
    with atomic_block(client) as tx:
        transaction.on_commit(lambda: ran.append("paid"), using=alias)
        with contextlib.suppress(IntegrityError), tx.savepoint():
            site.pay()
            transaction.on_commit(lambda: ran.append("paid twice"), using=alias)
            site.account.objects.using(alias).create(name="alice", amount=1)
        site.pay()
    assert ran == ["paid"]
    assert site.balances() == (90, 110)


def test_query_from_other_task_warns(client: Client, site: Site) -> None:
    """Django has one connection for both tasks, so the block would roll the query back after it has succeeded."""

    async def go() -> None:
        has_begun = asyncio.Event()

        async def add(name: str) -> None:
            await has_begun.wait()
            await site.account.objects.acreate(name=name, amount=0)

        other = asyncio.create_task(add("other"))
        async with atomic_block(client, {"cache_db": "cache"}):
            with separately():
                async with atomic_block(client):
                    has_begun.set()
                    await asyncio.create_task(add("own"))
                    await site.account.objects.using("cache_db").acreate(name="own", amount=0)
                    await other
            await site.account.objects.using("cache_db").acreate(name="later", amount=0)
        await add("later")

    with pytest.warns(RuntimeWarning, match="another task ran a query") as warned:
        asyncio.run(go())
    assert len(warned) == 1


@pytest.mark.parametrize("alias", [*BRANCHES, "cache_db"])
def test_inner_atomic_is_savepoint_for_rows_and_hooks(client: Client, site: Site, alias: str) -> None:
    from django.db import IntegrityError, transaction

    events: list[str] = []
    with atomic_block(client, {**BRANCHES, "cache_db": "cache"}):
        site.pay()
        site.add("kept", alias)
        with transaction.atomic(using=alias):
            on_commit(events, "kept", alias)
            site.add("inner", alias)
        with contextlib.suppress(IntegrityError), transaction.atomic(using=alias):
            on_commit(events, "lost", alias)
            site.add("lost", alias)
            site.add("kept", alias)
            raise AssertionError
        assert transaction.get_connection(alias).in_atomic_block
    assert site.names(alias) == {"alice", "kept", "inner"}
    assert (site.balances(), events) == ((90, 110), ["kept"])


def test_rolled_back_fence_aborts_block(client: Client, site: Site) -> None:
    from django.db import transaction

    for bank in (site.ledger, site.orders):
        with contextlib.closing(drivers.connect(bank.url)) as session:
            ensure_table(session)

    def block(lock: Any, *inner: str) -> None:
        with atomic_block(client) as tx:
            site.pay()
            for alias in inner:
                with contextlib.suppress(ZeroDivisionError), transaction.atomic(using=alias):
                    tx.fence(BRANCHES[alias], lock)
                    raise ZeroDivisionError
            for name in BRANCHES.values() if not inner else ():
                tx.fence(name, lock)

    with client.lock("alice") as lock:
        block(lock)
        for alias in BRANCHES:
            with pytest.raises(Aborted, match="the fence was rolled back"):
                block(lock, alias)
    assert site.balances() == (90, 110)


def test_failure_swallowed_in_inner_block_aborts(client: Client, site: Site) -> None:
    from django.db import IntegrityError, transaction

    events: list[str] = []

    def swallow() -> None:
        with atomic_block(client):
            site.pay()
            on_commit(events, "never")
            with pytest.raises(IntegrityError), transaction.atomic(using="orders_db", savepoint=False):
                site.add("alice", "orders_db")

    with pytest.raises(Aborted, match="'orders': a statement failed and its error was swallowed") as raised:
        swallow()
    assert (site.balances(), events) == ((100, 100), [])
    assert raised.value.branch == "orders"


@pytest.mark.parametrize("inner", [BRANCHES, {"orders_db": "orders"}])
def test_inner_block_is_a_savepoint_of_same_transaction(client: Client, site: Site, decorate: Any, inner: Any) -> None:
    from django.db import IntegrityError, transaction

    events: list[str] = []

    @decorate(inner)
    def pay(amount: int, advice: Any = lambda: None) -> None:
        site.pay(amount)
        on_commit(events, f"paid {amount}")
        advice()

    def swallow() -> None:
        with contextlib.suppress(IntegrityError):
            site.add("alice")

    with atomic_block(client) as tx:
        pay(1)
        with pytest.raises(IntegrityError):
            pay(2, advice=lambda: site.add("alice", "orders_db"))
        pay(4, lambda: transaction.set_rollback(True, using="orders_db"))
        pay(8, swallow)
        with atomic_block(client, inner) as same:
            pay(16, transaction.atomic()(lambda: None))
        assert same is tx
        assert (site.balances(), events) == ((100, 100), [])
    assert (site.balances(), events) == ((83, 117), ["paid 1", "paid 16"])


def test_inner_block_over_other_databases_is_refused(client: Client, site: Site) -> None:
    with atomic_block(client):
        site.pay()
        with pytest.raises(LocalProtocolError, match="aliases to the outer block"):
            atomic_block(client, {**BRANCHES, "cache_db": "cache"}).__enter__()
    assert site.balances() == (90, 110)


def test_async_blocks_nest_in_one_task_only(client: Client, site: Site) -> None:
    """The savepoints of two tasks would overlap, and one would undo the other's work."""

    async def add(name: str, then: Any = None) -> None:
        async with atomic_block(client):
            await site.account.objects.acreate(name=name, amount=0)
            if then is not None:
                await then()

    async def fail() -> None:
        raise ZeroDivisionError

    async def go() -> None:
        is_inside, may_leave = asyncio.Event(), asyncio.Event()

        async def stay() -> None:
            is_inside.set()
            await may_leave.wait()

        async with atomic_block(client):
            with pytest.raises(ZeroDivisionError):
                await add("undone", fail)
            first = asyncio.create_task(add("first", stay))
            await is_inside.wait()
            with pytest.raises(LocalProtocolError, match="another asyncio task"):
                await add("second")
            may_leave.set()
            await first

    asyncio.run(go())
    assert site.names() == {"alice", "first"}


def test_inner_block_is_rejected_in_single_alias_savepoint(client: Client, site: Site) -> None:
    from django.db import transaction

    with atomic_block(client):
        with (
            pytest.raises(LocalProtocolError, match="can roll back only one database"),
            transaction.atomic(),
            atomic_block(client),
        ):
            site.pay()
        with transaction.atomic(), atomic_block(client, {"default": "ledger"}):
            site.add("kept", "default")
    assert (site.balances(), site.names()) == ((100, 100), {"alice", "kept"})


@pytest.mark.parametrize("outer_fails", [False, True])
@pytest.mark.parametrize("writes_again", [False, True])
def test_unfinished_inner_block_rolls_back_entirely(
    client: Client, site: Site, outer_fails: bool, writes_again: bool
) -> None:
    async def go() -> None:
        is_inside, may_continue = asyncio.Event(), asyncio.Event()

        async def slow() -> None:
            async with atomic_block(client):
                await site.account.objects.acreate(name="first half", amount=0)
                is_inside.set()
                await may_continue.wait()
                if writes_again:
                    await site.account.objects.acreate(name="second half", amount=0)

        with contextlib.suppress(ZeroDivisionError):
            async with atomic_block(client):
                await site.account.objects.acreate(name="outer", amount=0)
                task = asyncio.create_task(slow())
                await is_inside.wait()
                with pytest.raises(LocalProtocolError, match="would undo the query"):
                    await site.account.objects.acreate(name="between", amount=0)
                if outer_fails:
                    raise ZeroDivisionError
        await site.account.objects.acreate(name="later", amount=0)
        may_continue.set()
        with pytest.raises(LocalProtocolError, match="has ended"):
            await task

    asyncio.run(go())
    assert site.names() == {"alice", "later"} | (set() if outer_fails else {"outer"})


def test_orm_cache_follows_commits_rollbacks_and_savepoints(tmp_path: Path) -> None:
    """It runs in its own process, because django-cachalot changes Django's classes."""
    pytest.importorskip("cachalot")
    program = Path(__file__).with_name("django_cached.py")
    done = subprocess.run([sys.executable, "-P", program], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def test_async_hook_is_awaited(client: Client, site: Site) -> None:
    from asgiref.sync import sync_to_async
    from django.db import transaction

    loops = []

    async def send(word: str = "") -> None:
        await asyncio.sleep(0)
        loops.append(asyncio.get_running_loop())

    async def view() -> Any:
        async with atomic_block(client):
            await sync_to_async(transaction.on_commit)(send)
        return asyncio.get_running_loop()

    assert [asyncio.run(view())] == loops
    with atomic_block(client):
        transaction.on_commit(lambda: send("receipt"))
    assert len(loops) == 2


def test_generator_function_and_hook_are_rejected(client: Client, site: Site, decorate: Any) -> None:
    from django.db import transaction

    def lazily() -> Iterator[None]:
        yield site.pay()

    with pytest.raises(LocalProtocolError, match="lazily contains `yield`"):
        decorate()(lazily)()
    with pytest.raises(LocalProtocolError, match="lazily contains `yield`"), atomic_block(client):
        transaction.on_commit(lazily)


def test_set_rollback_aborts(client: Client, site: Site) -> None:
    from django.db import transaction

    def roll_back() -> None:
        with atomic_block(client):
            site.pay()
            transaction.set_rollback(True)

    with pytest.raises(Aborted, match=r"set_rollback\(True\) was called"):
        roll_back()
    assert site.balances() == (100, 100)


def test_swallowed_postgresql_error_aborts(client: Client, site: Site) -> None:
    from django.db import DatabaseError, connections

    def swallow() -> None:
        with atomic_block(client):
            site.pay()
            with pytest.raises(DatabaseError), connections["default"].cursor() as cursor:
                cursor.execute("SELECT 1 / 0")

    with pytest.raises(Aborted, match="branch 'ledger'"):
        swallow()
    assert site.balances() == (100, 100)


def test_already_resolved_transaction_aborts_without_hooks(astray: HookedClient, site: Site) -> None:
    events: list[str] = []
    astray.before = lambda txid: print(astray.resolve(txid))

    def block() -> None:
        with atomic_block(astray):
            site.pay()
            on_commit(events, "never")

    with pytest.raises(Aborted):
        block()
    assert (site.balances(), events) == ((100, 100), [])
    assert not site.prepared(astray)


@pytest.mark.parametrize("decided", [True, False])
def test_in_doubt_closes_connections_and_skips_hooks(astray: HookedClient, site: Site, decided: bool) -> None:
    from django.db import connections

    events: list[str] = []

    def lose(txid: TxId) -> None:
        raise InDoubt(txid, "the answer was lost")

    setattr(astray, "after" if decided else "before", lose)

    def block() -> None:
        with atomic_block(astray):
            site.pay()
            on_commit(events, "never")

    with pytest.raises(InDoubt) as raised:
        block()
    assert [connections[alias].connection for alias in BRANCHES] == [None, None]
    assert raised.value.txid in site.prepared(astray)
    site.resolve(astray)
    assert site.balances() == ((90, 110) if decided else (100, 100))
    assert events == []
    astray.after = astray.before = lambda txid: None
    with atomic_block(astray):
        site.pay(0)


def test_disconnect_after_decision_still_commits(astray: HookedClient, site: Site) -> None:
    from django.db import connections

    events: list[str] = []

    def kill(txid: TxId) -> None:
        pid = connections["default"].connection.info.backend_pid
        site.ledger.sql(f"SELECT pg_terminate_backend({pid}, 5000)")
        site.resolve(astray)  # the hook waits for the resolver

    astray.after = kill
    with atomic_block(astray):
        site.pay()
        on_commit(events, "once")
    assert events == ["once"]
    site.resolve(astray)
    assert site.balances() == (90, 110)


def test_failing_hook_does_not_affect_other_aliases(
    client: Client,
    site: Site,
) -> None:
    from django.db import transaction

    events: list[str] = []

    def block() -> None:
        with atomic_block(client):
            site.pay()
            transaction.on_commit(lambda: 1 // 0)
            on_commit(events, "not reached")
            on_commit(events, "orders", "orders_db")

    with pytest.raises(ZeroDivisionError):
        block()
    assert (site.balances(), events) == ((90, 110), ["orders"])


def test_hook_can_begin_new_transaction(client: Client, site: Site) -> None:
    from django.db import transaction

    events: list[str] = []

    def again() -> None:
        with atomic_block(client):
            site.pay()
            on_commit(events, "inner", "orders_db")

    with atomic_block(client):
        site.pay()
        transaction.on_commit(again)
        on_commit(events, "outer", "orders_db")
    assert (site.balances(), events) == ((80, 120), ["inner", "outer"])


def test_block_inside_django_atomic_is_rejected(client: Client, site: Site) -> None:
    from django.db import transaction

    with transaction.atomic(using="orders_db"):
        site.add("outer", "orders_db")
        with pytest.raises(LocalProtocolError, match=r"'orders_db' .* ATOMIC_REQUESTS"):
            atomic_block(client).__enter__()
    with atomic_block(client):
        site.pay()
        with pytest.raises(RuntimeError, match="durable"):
            transaction.atomic(durable=True).__enter__()
    assert site.names("orders_db") == {"alice", "outer"}
    assert site.balances() == (90, 110)


def test_connection_without_autocommit_is_refused(client: Client, site: Site) -> None:
    from django.db import transaction

    transaction.set_autocommit(False)
    with pytest.raises(LocalProtocolError, match="not in autocommit"):
        atomic_block(client).__enter__()
    transaction.rollback()
    transaction.set_autocommit(True)


def test_pool_with_close_returns_option_is_rejected(
    client: Client, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django.db import connections

    with monkeypatch.context() as patch:
        pool = SimpleNamespace(close_returns=True)
        patch.setattr(type(connections["default"]), "pool", pool, raising=False)  # Django 4.2 has no pools
        with pytest.raises(LocalProtocolError, match="the connection pool has close_returns"):
            atomic_block(client).__enter__()


def test_refused_second_alias_leaves_the_first_unchanged(client: Client, site: Site) -> None:
    with pytest.raises(LocalProtocolError, match="a branch named 'ledger' is already enlisted"):
        atomic_block(client, {"default": "ledger", "orders_db": "ledger"}).__enter__()
    site.pay()
    assert site.balances() == (90, 110)


def test_commit_rollback_and_close_are_rejected_in_block(client: Client, site: Site) -> None:
    from django.db import transaction

    with atomic_block(client):
        site.pay()
        for end in (transaction.commit, transaction.rollback):
            with pytest.raises(transaction.TransactionManagementError):
                end()
    assert site.balances() == (90, 110)

    def close() -> None:
        with atomic_block(client):
            site.pay()
            with pytest.raises(transaction.TransactionManagementError, match="after the atomic block"):
                transaction.get_connection("orders_db").close()

    with pytest.raises(Aborted):
        close()
    assert site.balances() == (90, 110)


def test_hooks_of_single_alias_run_after_its_commit(client: Client, site: Site) -> None:
    events: list[str] = []
    with atomic_block(client, {"orders_db": "orders"}) as tx:
        site.add("bob", "orders_db")
        on_commit(events, "orders", "orders_db")
    assert tx.outcome is not None, "the nodes decide for a single MariaDB"
    assert (tx.outcome.committed, events, site.names("orders_db")) == (True, ["orders"], {"alice", "bob"})


def test_reading_txid_records_single_alias_outcome(client: Client, site: Site) -> None:
    with atomic_block(client, {"orders_db": "orders"}) as tx:
        txid = tx.txid
        site.add("bob", "orders_db")
    assert client.resolve(txid).state is State.COMMITTED
    assert site.names("orders_db") == {"alice", "bob"}


def test_decorated_view_commits_on_each_call(site: Site, decorate: Any) -> None:
    from django.http import HttpRequest, HttpResponse

    def view(request: HttpRequest) -> HttpResponse:
        """Pay."""
        site.pay()
        return HttpResponse("paid")

    decorated = decorate()(view)
    for paid in (10, 20):
        assert decorated(HttpRequest()).content == b"paid"
        assert site.balances() == (100 - paid, 100 + paid)
    assert (decorated.__name__, decorated.__doc__) == ("view", "Pay.")


def test_sync_view_returning_coroutine_is_rejected(decorate: Any) -> None:
    """For example the dispatch() of a class. Its work would run after the block."""

    async def view() -> None: ...

    with pytest.raises(LocalProtocolError, match="decorate the `async def` function itself"):
        decorate()(lambda: view())()


def test_async_view_commits_on_each_call_unless_cancelled(site: Site, decorate: Any) -> None:
    """Django cancels a view if the browser disconnects."""
    from asgiref.sync import sync_to_async

    async def go() -> None:
        has_paid, may_respond = asyncio.Event(), asyncio.Event()

        @decorate()
        async def view() -> None:
            await sync_to_async(site.pay)()
            has_paid.set()
            await may_respond.wait()

        task = asyncio.create_task(view())
        await has_paid.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        may_respond.set()
        await view()
        await view()

    asyncio.run(go())
    assert site.balances() == (80, 120)


KILLS = [kill_case(stop, "", second) for second in ("orders", "cache") for stop in STOPS]
KILLS += [kill_case("first commit", "psycopg2,pymysql", "orders")]


@pytest.mark.parametrize(("stop", "drivers", "second"), KILLS)
def test_commit_is_atomic_at_every_kill_point(client: Client, site: Site, stop: str, drivers: str, second: str) -> None:
    txid = site.kill_at(
        "tests.integrations.django_site", stop, drivers, str(site.cache.path) if second == "cache" else ""
    )
    site.resolve(client)
    committed = STOPS.index(stop) > STOPS.index("decision")
    paid = site.cache if second == "cache" else site.orders
    assert (site.ledger.balance(), paid.balance()) == ((90, 110) if committed else (100, 100))
    assert client.resolve(txid).state is (State.COMMITTED if committed else State.ABORTED)


# -- SQLite


WITH_CACHE = {"default": "ledger", "cache_db": "cache"}


def test_sqlite_alias_is_supported(client: Client, site: Site) -> None:
    from django.db import connections
    from django.db.models import F
    from django.db.models.functions import MD5

    events: list[str] = []
    with atomic_block(client, WITH_CACHE):
        site.add("ledger")
        cache = site.account.objects.using("cache_db")
        cache.bulk_create([site.account(name=name, amount=5) for name in ("bob", "carol", "100%")])
        assert cache.filter(name="bob").update(amount=F("amount") * 2) == 1
        assert cache.get(name="bob").amount == 10
        assert cache.annotate(hash=MD5("name")).get(name="alice").hash == "6384e2b2184bcbf58eccf10ca7a6563c"
        with connections["cache_db"].cursor() as cursor:
            cursor.execute("DELETE FROM accounts WHERE name = %(name)s", {"name": "carol"})
            cursor.executemany("INSERT INTO accounts VALUES (%s, %s)", iter([("dave", 1), ("erin", 2)]))
            cursor.executemany("INSERT INTO accounts VALUES (%s, %s)", [])
            assert cursor.execute("SELECT 5 %% %s", [3]).fetchone() == (2,)
        on_commit(events, "cache", "cache_db")
    assert site.names("cache_db") == {"alice", "bob", "100%", "dave", "erin"}
    assert (site.names(), events) == ({"alice", "ledger"}, ["cache"])


def test_django_sql_functions_work_in_sqlite_branch(client: Client, site: Site) -> None:
    from django.db.models.functions import MD5, Substr

    with atomic_block(client, WITH_CACHE):
        site.add("bob", "cache_db")
        site.account.objects.using("cache_db").filter(name="bob").update(name=Substr(MD5("name"), 1, 8))
        site.add("ledger")
    assert site.names("cache_db") == {"alice", "9f9d51bc"}


def test_busy_sqlite_file_raises_unavailable(client: Client, site: Site) -> None:
    from django.db import connections

    connections["cache_db"].ensure_connection()
    connections["cache_db"].connection.execute("PRAGMA busy_timeout = 10")
    other = site.cache.connect()
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(Unavailable, match="in use by another writer"):
        atomic_block(client, WITH_CACHE).__enter__()
    other.close()
    site.add("bob", "cache_db")
    assert site.names("cache_db") == {"alice", "bob"}

"""Django over two real databases: its state is correct, and results and hooks match the committed data."""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import Aborted, Client, InDoubt, LocalProtocolError, State, TxId, Unavailable
from raftcoord.databases import drivers
from raftcoord.databases.fences import make_table
from tests.databases.prepared_branches import stranded
from tests.integrations.site import BRANCHES, Site, atomic
from tests.integrations.stop_points import STOPS
from tests.integrations.world import Astray

pytest.importorskip("django")


def on_commit(told: list[str], word: str, alias: str = "default") -> None:
    from django.db import transaction

    transaction.on_commit(lambda: told.append(word), using=alias)


def test_a_block_commits_both_databases_and_then_runs_the_hooks(client: Client, site: Site) -> None:
    told: list[Any] = []
    with atomic(client) as tx:
        site.pay()
        on_commit(told, "orders", "orders_db")
        on_commit(told, "ledger")
        from django.db import transaction

        transaction.on_commit(lambda: told.append(site.balances()))
        assert told == []
        assert site.balances() == (100, 100)
    assert told == ["ledger", (90, 110), "orders"]
    assert client.status(tx.txid).state is State.COMMITTED
    assert not site.prepared(client)


def test_wait_for_a_stranded_row_ends(client: Client, site: Site) -> None:
    from django.db import OperationalError

    with stranded(site.ledger), pytest.raises(OperationalError, match="timeout"), atomic(client, timeout=1):
        site.pay()
    assert site.balances() == (100, 100)


def test_an_exception_rolls_both_back_and_runs_no_hook(client: Client, site: Site) -> None:
    told: list[str] = []

    def block() -> None:
        with atomic(client):
            site.pay()
            on_commit(told, "never")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        block()
    assert (site.balances(), told) == ((100, 100), [])
    with atomic(client):
        site.pay()
    assert (site.balances(), told) == ((90, 110), [])


@pytest.mark.parametrize("alias", BRANCHES)
def test_failed_savepoint_is_undone_in_all_databases_with_its_hooks(client: Client, site: Site, alias: str) -> None:
    """Django marks the whole block as broken when a row cannot be saved."""
    from django.db import IntegrityError, transaction

    ran: list[str] = []
    with atomic(client) as tx:
        transaction.on_commit(lambda: ran.append("paid"), using=alias)
        with contextlib.suppress(IntegrityError), tx.savepoint():
            site.pay()
            transaction.on_commit(lambda: ran.append("paid twice"), using=alias)
            site.account.objects.using(alias).create(name="alice", amount=1)
        site.pay()
    assert ran == ["paid"]
    assert site.balances() == (90, 110)


def test_a_query_of_another_task_in_an_asynchronous_block_warns(client: Client, site: Site) -> None:
    """Django has one connection for both tasks, so the block would roll the query back after it has succeeded."""

    async def go() -> None:
        has_begun = asyncio.Event()

        async def add(name: str) -> None:
            await has_begun.wait()
            await site.account.objects.acreate(name=name, amount=0)

        other = asyncio.create_task(add("other"))
        async with atomic(client, {"cache_db": "cache"}):
            async with atomic(client):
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
def test_an_inner_atomic_is_a_savepoint_with_its_hooks(client: Client, site: Site, alias: str) -> None:
    from django.db import IntegrityError, transaction

    told: list[str] = []
    with atomic(client, {**BRANCHES, "cache_db": "cache"}):
        site.pay()
        site.add("kept", alias)
        with transaction.atomic(using=alias):
            on_commit(told, "kept", alias)
            site.add("inner", alias)
        with contextlib.suppress(IntegrityError), transaction.atomic(using=alias):
            on_commit(told, "lost", alias)
            site.add("lost", alias)
            site.add("kept", alias)
            raise AssertionError
        assert transaction.get_connection(alias).in_atomic_block
    assert site.names(alias) == {"alice", "kept", "inner"}
    assert (site.balances(), told) == ((90, 110), ["kept"])


def test_fence_commits_with_the_block_and_undoing_it_ends_the_block(client: Client, site: Site) -> None:
    from django.db import transaction

    for bank in (site.ledger, site.orders):
        with contextlib.closing(drivers.connect(bank.url)) as session:
            make_table(session)

    def block(lock: Any, *inner: str) -> None:
        with atomic(client) as tx:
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


def test_a_failure_swallowed_in_an_inner_block_aborts(client: Client, site: Site) -> None:
    from django.db import IntegrityError, transaction

    told: list[str] = []

    def swallow() -> None:
        with atomic(client):
            site.pay()
            on_commit(told, "never")
            with pytest.raises(IntegrityError), transaction.atomic(using="orders_db", savepoint=False):
                site.add("alice", "orders_db")

    with pytest.raises(Aborted, match="'orders': a statement failed and its error was swallowed") as raised:
        swallow()
    assert (site.balances(), told) == ((100, 100), [])
    assert raised.value.branch == "orders"


@pytest.mark.parametrize("inner", [BRANCHES, {"orders_db": "orders"}])
def test_an_inner_block_is_a_savepoint_of_the_same_transaction(client: Client, site: Site, inner: Any) -> None:
    from django.db import IntegrityError, transaction

    told: list[str] = []

    @atomic(lambda: client, inner)
    def pay(amount: int, advice: Any = lambda: None) -> None:
        site.pay(amount)
        on_commit(told, f"paid {amount}")
        advice()

    def swallow() -> None:
        with contextlib.suppress(IntegrityError):
            site.add("alice")

    with atomic(client) as tx:
        pay(1)
        with pytest.raises(IntegrityError):
            pay(2, advice=lambda: site.add("alice", "orders_db"))
        pay(4, lambda: transaction.set_rollback(True, using="orders_db"))
        pay(8, swallow)
        with atomic(client, inner) as same:
            pay(16, transaction.atomic()(lambda: None))
        assert same is tx
        assert (site.balances(), told) == ((100, 100), [])
    assert (site.balances(), told) == ((83, 117), ["paid 1", "paid 16"])


@pytest.mark.parametrize("inner", [{**BRANCHES, "cache_db": "cache"}, {"default": "orders"}])
def test_an_inner_block_over_other_databases_is_refused(client: Client, site: Site, inner: Any) -> None:
    with atomic(client):
        site.pay()
        with pytest.raises(LocalProtocolError, match="aliases to the outer block"):
            atomic(client, inner).__enter__()
    assert site.balances() == (90, 110)


def test_asynchronous_blocks_nest_in_one_task_only(client: Client, site: Site) -> None:
    """The savepoints of two tasks would overlap, and one would undo the other's work."""

    @atomic(client)
    async def add(name: str, then: Any = None) -> None:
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

        async with atomic(client):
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


def test_an_inner_block_is_refused_inside_a_savepoint_of_one_database(client: Client, site: Site) -> None:
    from django.db import transaction

    with atomic(client):
        with (
            pytest.raises(LocalProtocolError, match="can roll back only one database"),
            transaction.atomic(),
            atomic(client),
        ):
            site.pay()
        with transaction.atomic(), atomic(client, {"default": "ledger"}):
            site.add("kept", "default")
    assert (site.balances(), site.names()) == ((100, 100), {"alice", "kept"})


@pytest.mark.parametrize("outer_fails", [False, True])
@pytest.mark.parametrize("writes_again", [False, True])
def test_an_inner_block_of_another_task_is_never_split(
    client: Client, site: Site, outer_fails: bool, writes_again: bool
) -> None:
    async def go() -> None:
        is_inside, may_continue = asyncio.Event(), asyncio.Event()

        @atomic(client)
        async def slow() -> None:
            await site.account.objects.acreate(name="first half", amount=0)
            is_inside.set()
            await may_continue.wait()
            if writes_again:
                await site.account.objects.acreate(name="second half", amount=0)

        with contextlib.suppress(ZeroDivisionError):
            async with atomic(client):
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


def test_an_orm_cache_follows_commits_rollbacks_and_savepoints(tmp_path: Path) -> None:
    """It runs in its own process, because django-cachalot changes Django's classes."""
    pytest.importorskip("cachalot")
    program = Path(__file__).with_name("django_cached.py")
    done = subprocess.run([sys.executable, "-P", program], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def test_an_asynchronous_hook_is_awaited(client: Client, site: Site) -> None:
    from asgiref.sync import sync_to_async
    from django.db import transaction

    loops = []

    async def send(word: str = "") -> None:
        await asyncio.sleep(0)
        loops.append(asyncio.get_running_loop())

    async def view() -> Any:
        async with atomic(client):
            await sync_to_async(transaction.on_commit)(send)
        return asyncio.get_running_loop()

    assert [asyncio.run(view())] == loops
    with atomic(client):
        transaction.on_commit(lambda: send("receipt"))
    assert len(loops) == 2


def test_functions_whose_code_would_not_run_are_refused(client: Client, site: Site) -> None:
    from django.db import transaction

    def lazily() -> Iterator[None]:
        yield site.pay()

    async def connect() -> Client:
        return client

    with pytest.raises(LocalProtocolError, match="lazily contains `yield`"):
        atomic(client)(lazily)()
    with pytest.raises(LocalProtocolError, match="lazily contains `yield`"), atomic(client):
        transaction.on_commit(lazily)
    with pytest.raises(LocalProtocolError, match="connect is asynchronous"):
        atomic(connect).__enter__()


def test_set_rollback_aborts(client: Client, site: Site) -> None:
    from django.db import transaction

    def roll_back() -> None:
        with atomic(client):
            site.pay()
            transaction.set_rollback(True)

    with pytest.raises(Aborted, match=r"set_rollback\(True\) was called"):
        roll_back()
    assert site.balances() == (100, 100)


def test_a_statement_that_failed_in_the_block_itself_aborts_in_postgresql(client: Client, site: Site) -> None:
    from django.db import DatabaseError, connections

    def swallow() -> None:
        with atomic(client):
            site.pay()
            with pytest.raises(DatabaseError), connections["default"].cursor() as cursor:
                cursor.execute("SELECT 1 / 0")

    with pytest.raises(Aborted, match="branch 'ledger'"):
        swallow()
    assert site.balances() == (100, 100)


def test_a_transaction_that_was_resolved_before_aborts_without_hooks(astray: Astray, site: Site) -> None:
    told: list[str] = []
    astray.before = lambda txid: print(astray.resolve(txid))

    def block() -> None:
        with atomic(astray):
            site.pay()
            on_commit(told, "never")

    with pytest.raises(Aborted):
        block()
    assert (site.balances(), told) == ((100, 100), [])
    assert not site.prepared(astray)


@pytest.mark.parametrize("decided", [True, False])
def test_in_doubt_closes_the_connections_runs_no_hook_and_the_resolver_finishes(
    astray: Astray, site: Site, decided: bool
) -> None:
    from django.db import connections

    told: list[str] = []

    def lose(txid: TxId) -> None:
        raise InDoubt(txid, "the answer was lost")

    setattr(astray, "after" if decided else "before", lose)

    def block() -> None:
        with atomic(astray):
            site.pay()
            on_commit(told, "never")

    with pytest.raises(InDoubt) as raised:
        block()
    assert [connections[alias].connection for alias in BRANCHES] == [None, None]
    assert raised.value.txid in site.prepared(astray)
    site.resolve(astray)
    assert site.balances() == ((90, 110) if decided else (100, 100))
    assert told == []
    astray.after = astray.before = lambda txid: None
    with atomic(astray):
        site.pay(0)


def test_a_connection_lost_after_the_decision_is_no_failure(astray: Astray, site: Site) -> None:
    from django.db import connections

    told: list[str] = []

    def kill(txid: TxId) -> None:
        pid = connections["default"].connection.info.backend_pid
        site.ledger.sql(f"SELECT pg_terminate_backend({pid}, 5000)")
        site.resolve(astray)  # the hook waits for the resolver

    astray.after = kill
    with atomic(astray):
        site.pay()
        on_commit(told, "once")
    assert told == ["once"]
    site.resolve(astray)
    assert site.balances() == (90, 110)


def test_a_hook_that_fails_ends_those_of_its_connection_only_and_the_commit_stands(
    client: Client,
    site: Site,
) -> None:
    from django.db import transaction

    told: list[str] = []

    def block() -> None:
        with atomic(client):
            site.pay()
            transaction.on_commit(lambda: 1 // 0)
            on_commit(told, "not reached")
            on_commit(told, "orders", "orders_db")

    with pytest.raises(ZeroDivisionError):
        block()
    assert (site.balances(), told) == ((90, 110), ["orders"])


def test_a_hook_may_begin_the_next_transaction_and_loses_none_of_the_others(client: Client, site: Site) -> None:
    from django.db import transaction

    told: list[str] = []

    def again() -> None:
        with atomic(client):
            site.pay()
            on_commit(told, "inner", "orders_db")

    with atomic(client):
        site.pay()
        transaction.on_commit(again)
        on_commit(told, "outer", "orders_db")
    assert (site.balances(), told) == ((80, 120), ["inner", "outer"])


def test_a_block_inside_an_atomic_block_is_refused(client: Client, site: Site) -> None:
    from django.db import transaction

    with transaction.atomic(using="orders_db"):
        site.add("outer", "orders_db")
        with pytest.raises(LocalProtocolError, match=r"'orders_db' .* ATOMIC_REQUESTS"):
            atomic(client).__enter__()
    with atomic(client):
        site.pay()
        with pytest.raises(RuntimeError, match="durable"):
            transaction.atomic(durable=True).__enter__()
    assert site.names("orders_db") == {"alice", "outer"}
    assert site.balances() == (90, 110)


def test_a_connection_without_autocommit_is_refused(client: Client, site: Site) -> None:
    from django.db import transaction

    transaction.set_autocommit(False)
    with pytest.raises(LocalProtocolError, match="not in autocommit"):
        atomic(client).__enter__()
    transaction.rollback()
    transaction.set_autocommit(True)


def test_a_pool_that_takes_back_what_is_closed_is_refused(
    client: Client, site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    from django.db import connections

    with monkeypatch.context() as patch:
        pool = SimpleNamespace(close_returns=True)
        patch.setattr(type(connections["default"]), "pool", pool, raising=False)  # Django 4.2 has no pools
        with pytest.raises(LocalProtocolError, match="the connection pool has close_returns"):
            atomic(client).__enter__()


def test_a_refused_second_alias_leaves_the_first_unchanged(client: Client, site: Site) -> None:
    with pytest.raises(LocalProtocolError, match="a branch named 'ledger' is already enlisted"):
        atomic(client, {"default": "ledger", "orders_db": "ledger"}).__enter__()
    site.pay()
    assert site.balances() == (90, 110)


def test_commit_rollback_and_close_inside_are_refused_and_nothing_is_lost(client: Client, site: Site) -> None:
    from django.db import transaction

    with atomic(client):
        site.pay()
        for end in (transaction.commit, transaction.rollback):
            with pytest.raises(transaction.TransactionManagementError):
                end()
    assert site.balances() == (90, 110)

    def close() -> None:
        with atomic(client):
            site.pay()
            with pytest.raises(transaction.TransactionManagementError, match="after the atomic block"):
                transaction.get_connection("orders_db").close()

    with pytest.raises(Aborted):
        close()
    assert site.balances() == (90, 110)


def test_the_hooks_of_a_single_alias_run_after_its_commit(client: Client, site: Site) -> None:
    told: list[str] = []
    with atomic(client, {"orders_db": "orders"}) as tx:
        site.add("bob", "orders_db")
        on_commit(told, "orders", "orders_db")
    assert tx.outcome is not None, "the nodes decide for a single MariaDB"
    assert (tx.outcome.committed, told, site.names("orders_db")) == (True, ["orders"], {"alice", "bob"})


def test_one_alias_alone_is_recorded_once_its_txid_was_read(client: Client, site: Site) -> None:
    with atomic(client, {"orders_db": "orders"}) as tx:
        txid = tx.txid
        site.add("bob", "orders_db")
    assert client.resolve(txid).state is State.COMMITTED
    assert site.names("orders_db") == {"alice", "bob"}


def test_a_view_commits_before_its_response_and_again_at_each_call(client: Client, site: Site) -> None:
    from django.http import HttpRequest, HttpResponse

    def view(request: HttpRequest) -> HttpResponse:
        """Pay."""
        site.pay()
        return HttpResponse("paid")

    decorated = atomic(lambda: client)(view)
    for paid in (10, 20):
        assert decorated(HttpRequest()).content == b"paid"
        assert site.balances() == (100 - paid, 100 + paid)
    assert (decorated.__name__, decorated.__doc__) == ("view", "Pay.")


def test_a_view_that_does_not_say_that_it_is_asynchronous_is_refused(client: Client, site: Site) -> None:
    """For example the dispatch() of a class. Its work would run after the block."""

    async def view() -> None: ...

    with pytest.raises(LocalProtocolError, match="decorate what as_view"):
        atomic(client)(lambda: view())()


KILLS = [(stop, "", second) for second in ("orders", "cache") for stop in STOPS]
KILLS += [("first commit", "psycopg2,pymysql", "orders")]


@pytest.mark.nightly
@pytest.mark.parametrize(("stop", "drivers", "second"), KILLS)
def test_a_program_killed_at_any_point_leaves_both_databases_equal(
    client: Client, site: Site, stop: str, drivers: str, second: str
) -> None:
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


def test_a_sqlite_file_takes_part(client: Client, site: Site) -> None:
    from django.db import connections
    from django.db.models import F
    from django.db.models.functions import MD5

    told: list[str] = []
    with atomic(client, WITH_CACHE):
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
        on_commit(told, "cache", "cache_db")
    assert site.names("cache_db") == {"alice", "bob", "100%", "dave", "erin"}
    assert (site.names(), told) == ({"alice", "ledger"}, ["cache"])


def test_functions_of_django_work_in_a_sqlite_branch(client: Client, site: Site) -> None:
    from django.db.models.functions import MD5, Substr

    with atomic(client, WITH_CACHE):
        site.add("bob", "cache_db")
        site.account.objects.using("cache_db").filter(name="bob").update(name=Substr(MD5("name"), 1, 8))
        site.add("ledger")
    assert site.names("cache_db") == {"alice", "9f9d51bc"}


def test_a_sqlite_file_in_use_is_refused_and_django_keeps_working(client: Client, site: Site) -> None:
    from django.db import connections

    connections["cache_db"].ensure_connection()
    connections["cache_db"].connection.execute("PRAGMA busy_timeout = 10")
    other = site.cache.connect()
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(Unavailable, match="in use by another writer"):
        atomic(client, WITH_CACHE).__enter__()
    other.close()
    site.add("bob", "cache_db")
    assert site.names("cache_db") == {"alice", "bob"}

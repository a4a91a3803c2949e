"""When a keyed session with a pool listener connects, and where its duplicates wait."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from threading import Barrier, Event
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import NullPool, create_engine, event, text

from raftcoord import Client, LocalProtocolError, RequestInProgress, Unavailable
from raftcoord.client.txn.integration import services_of
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.integrations.sqlalchemy import JoinTicket, Session, attach
from raftcoord.steps.home.states import RequestId
from raftcoord.steps.home.store import Store
from raftcoord.steps.keys.lease import KeyLease
from raftcoord.steps.keys.request import KeyOptions
from raftcoord.types import TxId
from tests.client.txn.joined.orm import Services, services, spend, started
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import SESSIONS, Pooler
from tests.steps.conftest import provider
from tests.steps.provider import Provider, charge, confirm
from tests.support.until import until

__all__ = ["provider", "services", "started"]

SPEND = text("UPDATE accounts SET amount = amount - 1")


@pytest.fixture
def sessions(services: Services) -> Any:
    made = services.sessions("stock", client=services.enter_context(services.cluster.client(home="stock")))
    event.listen(made.kw["bind"], "checkout", lambda *_: None)
    return made


@pytest.mark.parametrize("services", ["postgresql", "mariadb", "sqlite"], indirect=True)
def test_key_and_task_do_not_connect_and_replay_runs_nothing(services: Services, sessions: Any) -> None:
    def work(session: Session) -> None:
        session.after_commit(confirm, 1)
        seen.append("function")
        with session.begin_nested():
            spend(session)

    seen, key = list[str](), uuid4().hex
    event.listen(sessions.kw["bind"], "checkout", lambda *_: seen.append("checkout"))
    with sessions() as session:
        for _ in range(2):
            session.run(work, key=key)
            session.run(lambda _: seen.append("no statement"), key=f"{key}-2", operation="order")
    assert (seen, services.spent()) == (["function", "checkout", "no statement"], {"stock": 1})


@pytest.fixture
def tenants(sessions: Any) -> tuple[list[str], list[str]]:
    """Provide the selected tenants, and the one that was selected at each checkout."""
    selected, seen = ["none"], list[str]()
    event.listen(sessions.kw["bind"], "checkout", lambda *_: seen.append(selected[-1]))
    return selected, seen


@pytest.mark.parametrize("services", ["postgresql", "mariadb", "sqlite"], indirect=True)
@pytest.mark.parametrize("start", ["step", "other database"])
def test_listener_sees_tenant_that_is_selected_after_other_work(
    services: Services, sessions: Any, provider: Provider, tenants: Any, start: str
) -> None:
    def work(session: Session) -> None:
        if start == "step":
            session.step(charge, "visa", 5)
        else:
            session.execute(SPEND, bind_arguments={"bind": services.orders.kw["bind"]})
        selected.append("b")
        spend(session)

    (selected, seen), key = tenants, uuid4().hex
    with sessions() as session:
        for _ in range(2):
            session.run(work, key=key)
    assert seen == ["b"]
    assert (services.spent(), provider.paid) == (
        ({"stock": 1}, [5]) if start == "step" else ({"stock": 1, "orders": 1}, [])
    )


def join(services: Services, sessions: Any, work: Any, sends: int = 1) -> None:
    def serve(headers: dict[str, str]) -> Any:
        for number in range(sends):
            with sessions() as session, pytest.raises(Unavailable) if number else nullcontext():
                session.run_joined(work, tickets.setdefault(number, JoinTicket(headers)))
        return SimpleNamespace(status_code=200, headers=tickets[0].receipt(200))

    tickets: dict[int, JoinTicket] = {}
    with services.order() as order:
        order.http("stock", serve)


@pytest.mark.parametrize("services", ["postgresql", "mariadb", "sqlite"], indirect=True)
@pytest.mark.parametrize("writes", [False, True])
def test_listener_sees_tenant_of_joined_view(services: Services, sessions: Any, tenants: Any, writes: bool) -> None:
    def work(session: Session) -> None:
        selected.append("b")
        if writes:
            spend(session)

    selected, seen = tenants
    join(services, sessions, work)
    assert (seen, services.spent()) == (["b"], {"orders": 1, "stock": 1} if writes else {"orders": 1})


@pytest.mark.parametrize("work", [spend, lambda session: None], ids=["writes", "does nothing"])
def test_duplicate_of_joined_view_is_refused(services: Services, sessions: Any, work: Any) -> None:
    join(services, sessions, work, sends=2)
    assert services.spent() == ({"orders": 1, "stock": 1} if work is spend else {"orders": 1})


def test_joined_view_must_connect_before_its_step(services: Services, sessions: Any, provider: Provider) -> None:
    with pytest.raises(LocalProtocolError, match=r"call session\.connection\(\) first"):
        join(services, sessions, lambda session: session.step(charge, "visa", 5))
    assert not provider.paid
    join(services, sessions, lambda session: (session.connection(), session.step(charge, "visa", 5)))
    assert (provider.paid, services.spent()) == ([5], {"orders": 1})


@pytest.mark.parametrize("size", [1, 2])
def test_duplicates_share_a_small_pool(services: Services, sessions: Any, provider: Provider, size: int) -> None:
    def work(session: Session) -> str:
        runs.append(session)
        charged = session.step(charge, "visa", 5)
        assert count_leases(services) == 1
        spend(session)
        return charged

    def send(_: int) -> Any:
        all_started.wait(30)
        with sessions(bind=engine) as session:
            return session.run(work, key=key, operation="order", attempts=1)

    engine: Any = attach(create_engine(services.url("stock"), pool_size=size, max_overflow=0), "stock")
    services.callback(engine.dispose)
    event.listen(engine, "checkout", lambda *_: None)
    key, all_started, runs = uuid4().hex, Barrier(4), list[Session]()
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(send, range(4)))) == 1
    assert (len(runs), len(provider.paid), services.spent()) == (1, 1, {"stock": 1})


@pytest.mark.parametrize("start", ["swallow", "translate", "call", "http", "other database"])
def test_duplicate_is_reported_before_any_effect(services: Services, sessions: Any, start: str) -> None:
    """The other request takes no lease, because its engine has no listener."""

    def duplicate(session: Session) -> None:
        others.append(pool.submit(send_other))
        assert has_key.wait(30)
        with suppress(RequestInProgress), session.begin_nested():
            if start == "call":
                session.call("absent", {})
            elif start == "http":
                session.http("points", lambda headers: pytest.fail("the service was called"))
            else:
                other = services.orders.kw["bind"] if start == "other database" else None
                session.execute(SPEND, bind_arguments={"bind": other})
            pytest.fail("the duplicate has continued")
        if start == "translate":
            raise KeyError

    def send_other() -> None:
        with services.sessions("stock", client=sessions.kw["client"])() as session:
            session.run(other, key=key, attempts=1)

    def other(session: Session) -> None:
        spend(session)
        has_key.set()
        assert is_reported.wait(30)

    key, has_key, is_reported, others = uuid4().hex, Event(), Event(), list[Any]()
    with ThreadPoolExecutor(1) as pool:
        with sessions(timeout=2) as session, pytest.raises(RequestInProgress):
            session.run(duplicate, key=key, attempts=1)
        is_reported.set()
        others[0].result()
    assert services.spent() == {"stock": 1}


@pytest.mark.parametrize("is_early", [False, True])
def test_copy_of_engine_does_not_lose_a_task(services: Services, sessions: Any, is_early: bool) -> None:
    def work(session: Session) -> None:
        if is_early:
            session.connection(bind_arguments={"bind": services.orders.kw["bind"]})
        session.after_commit(confirm, 1)
        session.execute(SPEND, bind_arguments={"bind": sessions.kw["bind"].execution_options(tenant="a")})

    key = uuid4().hex
    with sessions() as session:
        session.run(work, key=key)
    tasks = services.banks["stock"].sql(f"SELECT 1 FROM raftcoord.rc_tasks WHERE request_key = '{key}'")
    assert (services.spent(), len(tasks)) == ({"stock": 1}, 1)


@pytest.mark.parametrize("services", ["postgresql", "mariadb", "sqlite"], indirect=True)
def test_duplicate_waits_before_and_after_first_statement(
    services: Services, sessions: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def send(work: Any, timeout: float) -> Any:
        with sessions(timeout=timeout) as session:
            return session.run(work, key=key, operation="order", attempts=1)

    def first(session: Session) -> None:
        for _ in range(2):
            assert isinstance(pool.submit(send, runs.append, 0.2).exception(), RequestInProgress)
            session.execute(SPEND)

    monkeypatch.setattr("raftcoord.databases.sqlite.drivers._BUSY_TIMEOUT_S", 0.5)
    key, runs = uuid4().hex, list[Session]()
    with pytest.raises(ZeroDivisionError):
        send(lambda _: 1 / 0, 600)  # a failure releases the lease
    with ThreadPoolExecutor(1) as pool:
        send(first, 60)
    assert (runs, services.spent()) == ([], {"stock": 2})


@pytest.mark.parametrize("services", ["sqlite"], indirect=True)
def test_busy_file_is_not_mistaken_for_a_duplicate(
    services: Services, sessions: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    def probe_and_unlock(*args: Any) -> bool | None:
        found = probe(*args)
        writer.rollback()
        return found

    probe = Store.wait_for_key
    monkeypatch.setattr("raftcoord.databases.sqlite.drivers._BUSY_TIMEOUT_S", 0.5)
    monkeypatch.setattr("raftcoord.steps.keys.request.DUPLICATE_WAIT_S", 0.01)
    with sessions() as session, sessions.kw["bind"].connect() as writer:
        session.run(lambda _: None, key=uuid4().hex, operation="order")
        monkeypatch.setattr(Store, "wait_for_key", probe_and_unlock)
        writer.execute(SPEND)
        assert session._run(lambda: "done", 1, KeyOptions(uuid4().hex), None) == "done"  # as an HTTP request


def test_duplicates_poll_one_at_a_time(sessions: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each concurrent poll would need a connection outside the engine's pool."""

    def poll_during_poll(*args: Any) -> bool:
        polls.append(args)
        assert len(polls) > 1 or not third.try_acquire()
        return insert(*args)

    store, key = services_of(sessions.kw["client"]).settings.home.open(), RequestId(uuid4().hex, "")
    first, second, third = leases = [KeyLease(store, key, TxId.new(), 60) for _ in range(3)]
    assert [each.try_acquire() for each in leases] == [True, False, False]
    insert, polls = store.insert_lease, list[Any]()
    monkeypatch.setattr(store, "insert_lease", poll_during_poll)
    assert (second.try_acquire(), len(polls)) == (False, 1)
    first.release()
    assert third.try_acquire()
    third.release()


def count_leases(services: Services) -> int:
    return len(services.banks["stock"].sql("SELECT 1 FROM raftcoord.rc_attempts WHERE request_key = ''"))


def test_lease_ends_at_first_statement(services: Services, sessions: Any) -> None:
    """A later crash must not delay the retry."""

    def work(session: Session) -> list[int]:
        before = count_leases(services)
        spend(session)
        return [before, count_leases(services)]

    with sessions() as session:
        assert session.run(work, key=uuid4().hex) == [1, 0]


def test_abandoned_lease_expires(services: Services, sessions: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    key = uuid4().hex
    with monkeypatch.context() as patch, sessions(timeout=0.5) as session:
        patch.setattr(KeyLease, "release", lambda _: None)
        with pytest.raises(ZeroDivisionError):
            session.run(lambda _: 1 / 0, key=key, operation="order", attempts=1)
    with sessions() as session:
        assert session.run(lambda _: "done", key=key, operation="order", attempts=1) == "done"


def test_lease_is_deleted_after_an_outage(services: Services, sessions: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail_once(*_: object) -> None:
        monkeypatch.undo()
        raise ConnectionLost("the server is restarting")

    monkeypatch.setattr(Store, "delete_lease", fail_once)
    with sessions(timeout=600) as session:
        session.run(lambda _: None, key=uuid4().hex, operation="order")
    until(lambda: not count_leases(services))


def test_cancelled_requests_leave_no_lease(services: Services) -> None:
    async def click_twice_and_cancel() -> None:
        async def work(_: object) -> None:
            is_running.set()
            await asyncio.Future()

        async def send() -> None:
            async with sessions() as session:
                await session.run(work, key=key)

        is_running, key = asyncio.Event(), uuid4().hex
        async with services.cluster.async_client(home="stock") as client:
            sessions = services.async_sessions("stock", "asyncpg", client)
            event.listen(sessions.kw["bind"].sync_engine, "checkout", lambda *_: None)
            both = asyncio.gather(send(), send(), return_exceptions=True)
            await is_running.wait()
            both.cancel()
            await asyncio.gather(both, return_exceptions=True)
            until(lambda: not count_leases(services))

    asyncio.run(click_twice_and_cancel())


def test_declared_early_connection_needs_no_lease(services: Services, sessions: Any) -> None:
    (engine := sessions.kw["bind"]).update_execution_options(raftcoord_connect_early=True)
    with sessions() as session:
        assert session.run(
            lambda _: [engine.pool.checkedout(), count_leases(services)], key=uuid4().hex, operation="order"
        ) == [1, 0]


@pytest.mark.slow("it starts PgBouncer")
def test_requests_can_fill_a_pooler(postgresql: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(session: Session) -> str:
        session.connection()
        all_connected.wait(30)
        return "done"

    def send(number: int) -> str:
        with Session(engine, client=client, timeout=60) as session:
            return session.run(work, key=str(number), attempts=1)

    monkeypatch.setenv("RAFTCOORD_URL", "none")
    monkeypatch.setattr("raftcoord.limits.RESOURCE_ANSWER_MS", 60_000)  # this timeout would end a deadlock
    with closing(PostgreSqlBank(postgresql)) as bank, closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready)
        url = pooler.url(bank.url.rpartition("/")[2])
        engine = attach(create_engine(url.replace("://", "+psycopg://"), poolclass=NullPool), "shop")
        event.listen(engine, "checkout", lambda *_: None)
        with Client.from_env(resources={"shop": url}) as client, ThreadPoolExecutor(SESSIONS) as pool:
            all_connected = Barrier(1)
            send(-1)  # the first request checks the database's identity on a second connection
            all_connected = Barrier(SESSIONS)
            assert list(pool.map(send, range(SESSIONS))) == ["done"] * SESSIONS

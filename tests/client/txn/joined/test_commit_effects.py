"""Locks, SQLAlchemy's events and django-cachalot wait for the caller of a joined service."""

import asyncio
import random
import subprocess
import sys
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any

import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import event

import raftcoord
from raftcoord import COMMIT, Aborted, Deadlock, Declined, LockLost, NotLocked, Refused, Unavailable
from raftcoord.api.operations import KEEP_LOCK, LOCKS
from raftcoord.client.txn.joined.shared import get_join_state
from raftcoord.client.txn.nesting import _runners
from raftcoord.fastapi import AsyncSession, Session, atomic
from raftcoord.integrations.sqlalchemy import JoinTicket
from tests.client.txn.joined.orm import Services, services, spend, started
from tests.support.until import until

with warnings.catch_warnings(action="ignore"):  # it prefers httpx2
    from fastapi.testclient import TestClient

__all__ = ["services", "started"]

COMMIT_AND_ABORT = pytest.mark.parametrize("commits", [True, False])
SYNC_AND_ASYNC = pytest.mark.parametrize("stock", ["psycopg", "asyncpg"], indirect=True)


class Stock:
    """A FastAPI service whose session dependency commits and closes the session."""

    def __init__(self, services: Services, driver: str) -> None:
        self.app, self.is_async = FastAPI(), driver == "asyncpg"
        self.web = TestClient(self.app)
        self.client: Any = services.cluster.async_client() if self.is_async else services.client
        self.sessions = (
            services.async_sessions("stock", driver, self.client) if self.is_async else services.sessions("stock")
        )

    def route(self, view: Callable[[Any], Any], *dependencies: Any, join: bool = True) -> None:
        def plain_session() -> Iterator[Session]:
            with self.sessions() as session:
                yield session
                session.commit()

        async def async_session() -> AsyncIterator[AsyncSession]:
            async with self.sessions() as session:
                yield session
                await session.commit()

        def plain(session: Annotated[Session, Depends(plain_session)]) -> None:
            view(session)

        async def asynchronous(session: Annotated[AsyncSession, Depends(async_session)]) -> None:
            await session.run_sync(view)

        self.app.post("/take", dependencies=dependencies)(atomic(join=join)(asynchronous if self.is_async else plain))

    def wait_for_hooks(self) -> None:
        assert get_join_state(self.client._services()).hooks.wait(60)


@pytest.fixture
def stock(request: pytest.FixtureRequest, services: Services) -> Iterator[Stock]:
    made = Stock(services, request.param)
    with made.web:
        yield made
        assert made.web.portal is not None
        if made.is_async:
            made.web.portal.call(made.client.close)
            made.web.portal.call(made.sessions.kw["bind"].dispose)


@contextmanager
def checkout(services: Services, send: Callable[..., Any], *args: str, commits: bool = True) -> Iterator[None]:
    """Run the block between the service's prepare and the caller's decision."""
    with suppress(KeyError), services.client.transaction(timeout=60) as tx:
        tx.http("stock", send, *args)
        yield
        if not commits:
            raise KeyError


def serve(session: Any, view: Callable[[Any], Any]) -> Callable[..., Any]:
    """Return a service that runs in the caller's thread."""

    def send(headers: dict[str, str]) -> Any:
        ticket, status = JoinTicket(headers), 200
        try:
            session.run_joined(view, ticket)
        except Refused:
            status = 409
        finally:
            session.close()
        return SimpleNamespace(status_code=status, headers=ticket.receipt(status))

    return send


def is_locked(services: Services, name: str = "alice", timeout: float = 0.05) -> bool:
    """Request the lock in this thread, but outside its transaction."""
    token = _runners.set(())
    try:
        with services.client.lock(name, timeout=timeout):
            return False
    except Deadlock:
        raise
    except NotLocked:
        return True
    finally:
        _runners.reset(token)


def wait_for_hooks(services: Services) -> None:
    assert get_join_state(services.client._services()).hooks.wait(60)


@COMMIT_AND_ABORT
@pytest.mark.parametrize("place", ["around", "inside"])
def test_lock_is_held_until_caller_ends(services: Services, place: str, commits: bool) -> None:
    session, lock = services.sessions("stock")(), services.client.lock("alice")
    locked = contextmanager(hold)(lock)
    send = locked(serve(session, spend)) if place == "around" else serve(session, locked(spend))
    with checkout(services, send, commits=commits):
        assert is_locked(services), "the same thread waits, and is not in a deadlock"
    with lock:
        assert services.banks["stock"].balance() == 100 - commits


def test_commit_listener_can_take_the_lock_around_its_view(services: Services) -> None:
    session, locked, found = services.sessions("stock")(), contextmanager(hold)(services.client.lock("alice")), []
    event.listen(session, "after_commit", lambda _: found.append(is_locked(services, timeout=5)))
    with checkout(services, locked(serve(session, spend))):
        pass
    wait_for_hooks(services)
    assert (found, is_locked(services, timeout=5)) == ([False], False)


def hold(lock: Any) -> Iterator[None]:
    with lock:
        yield


@pytest.mark.nightly
def test_kept_lock_is_renewed(services: Services) -> None:
    def view(session: Any) -> None:
        with services.client.lock("alice", ttl=2):
            spend(session)

    with checkout(services, serve(services.sessions("stock")(), view)):
        assert is_locked(services, timeout=5)
    assert not is_locked(services, timeout=60)


def test_function_can_acquire_its_lock_again(services: Services) -> None:
    def view(session: Any) -> None:
        for names in ["alice"], ["alice"], ["alice", "bob"]:
            with services.client.locks(names) as lock:
                tokens.append(lock.token)

    tokens: list[int] = []
    with checkout(services, serve(services.sessions("stock")(), view)):
        assert tokens[0] < tokens[1] < tokens[2]
        assert is_locked(services)
    assert not is_locked(services, timeout=60)


def test_lock_in_a_loop_does_not_fill_its_queue(services: Services) -> None:
    def view(session: Any) -> None:
        for shared in [False] * 5 + [True] * 5:
            with services.client.lock("loop", shared=shared):
                pass

    with checkout(services, serve(services.sessions("stock")(), view)):
        until(lambda: [row.shared for row in services.client.ask(LOCKS, 100, "loop").rows] == [False, True])


def test_callers_session_can_acquire_the_kept_lock(services: Services) -> None:
    locked = contextmanager(hold)(services.client.lock("alice"))
    with services.order() as order:
        order.http("stock", serve(services.sessions("stock")(), locked(spend)))
        with services.client.lock("alice"):
            pass
        assert is_locked(services)
    assert services.spent() == {"orders": 1, "stock": 1}


@SYNC_AND_ASYNC
def test_fastapi_caller_can_acquire_the_kept_lock(services: Services, stock: Stock) -> None:
    def view(session: Any) -> None:
        locked = contextmanager(hold)(services.client.lock("caller"))
        session.http("points", serve(services.sessions("points")(), locked(spend)))
        with services.client.lock("caller", timeout=1):
            pass

    stock.route(view, join=False)
    assert stock.web.post("/take").status_code == 200


def test_blocks_of_a_batch_can_nest_and_never_overlap(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work(client: Any, rng: random.Random) -> None:
        for _ in range(25):
            async with client.locks(names := rng.sample("uvwxyz", rng.choice((1, 2))), timeout=20):
                assert held.isdisjoint(names)
                held.update(names)
                await asyncio.sleep(rng.random() / 100)
                held.difference_update(names)
            await asyncio.sleep(rng.random() / 20)

    async def view() -> None:
        async with services.cluster.async_client() as client:
            async with client.locks(["u", "v"]):
                pass
            async with client.lock("u"), client.lock("v"):
                pass
            await asyncio.gather(*(work(client, random.Random(seed)) for seed in range(3)))

    held = set[str]()
    monkeypatch.setattr("raftcoord.client.txn.joined.locks._BLOCKS_BEFORE_BATCH", 0)
    with checkout(services, serve(services.sessions("stock")(), lambda _: asyncio.run(view()))):
        pass


def test_wound_before_the_blocks_end_raises(services: Services) -> None:
    def view(session: Any) -> None:
        with pytest.raises(LockLost), services.client.lock("wounded", wound=True, ttl=60):
            older.submit(services.client.lock("wounded", wound=True).acquire).result().release()

    with ThreadPoolExecutor(1) as older:
        first = older.submit(services.client.lock("first").acquire).result()
        with checkout(services, serve(services.sessions("stock")(), view)):
            first.release()


def test_lost_mark_is_sent_again(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    """The mark fails until the function's next request is waiting, as during a long election."""

    async def lose_mark(operation: Any, *args: Any, **options: Any) -> Any:
        if operation is KEEP_LOCK and not sent and len((await ask(LOCKS, 100, "marked")).rows) < 2:
            raise Unavailable("no leader")
        sent.extend([operation] if operation is KEEP_LOCK else [])
        return await ask(operation, *args, **options)

    ask, sent = services.client._locking.ask, list[object]()
    monkeypatch.setattr(services.client._locking, "ask", lose_mark)
    view = contextmanager(hold)(services.client.lock("marked", timeout=30))(spend)
    with checkout(services, serve(services.sessions("stock")(), lambda session: [view(session), view(session)])):
        pass
    assert services.spent() == {"stock": 2}


def test_service_logs_remedy_if_caller_times_out_before_lock(services: Services, caplog: Any) -> None:
    def around(name: str, headers: dict[str, str]) -> Any:
        with services.client.lock("twice", timeout=60):
            return serve(services.sessions(name)(), spend)(headers)

    with services.client.transaction(timeout=60) as tx:  # this waits for the resolver
        tx.http("stock", partial(around, "stock"))
    with ThreadPoolExecutor() as threads, suppress(Aborted, TimeoutError), services.client.transaction(timeout=3) as tx:
        for name in "stock", "points":
            tx.http(name, lambda name, headers: threads.submit(around, name, headers).result(2), name)
    assert "acquire it inside the function" in caplog.text


def test_overlapping_lock_keeps_all_earlier_names(services: Services) -> None:
    def view(session: Any) -> None:
        with services.client.locks(["alice", "bob"]):
            spend(session)
        for name in ("alice", "bob"):
            with services.client.lock(name, timeout=1):
                pass
        with services.client.lock("bob", ttl=59):
            pass
        with services.client.locks(["bob", "carol"], timeout=1):
            pass

    with checkout(services, serve(services.sessions("stock")(), view)):
        assert [is_locked(services, name) for name in ("alice", "bob", "carol")] == [True] * 3
    assert not any(is_locked(services, name, timeout=30) for name in ("alice", "bob", "carol"))


def test_outage_of_another_service_does_not_keep_the_lock(services: Services) -> None:
    locked = contextmanager(hold)(services.client.lock("alice"))
    with suppress(KeyError), services.client.transaction(timeout=60) as tx:
        tx.http("stock", locked(serve(services.sessions("stock")(), spend)))
        services.client.decide(tx.txid, COMMIT, ["stock", "absent"])
        assert not is_locked(services, timeout=20)
        services.client.complete(tx.txid, ["absent"])
        raise KeyError
    wait_for_hooks(services)


def test_refusal_releases_lock_before_caller_ends(services: Services) -> None:
    def view(session: Any) -> None:
        with services.client.lock("alice"):
            raise Refused("sold out")

    with services.client.transaction(timeout=60) as tx:
        with pytest.raises(Declined):
            tx.http("stock", serve(services.sessions("stock")(), view))
        assert not is_locked(services, timeout=30)


def test_lock_outlasts_dropped_hooks(services: Services) -> None:
    def view(session: Any) -> None:
        with services.client.lock("dropped"):
            spend(session)

    hooks = get_join_state(services.client._services()).hooks
    with checkout(services, serve(services.sessions("stock")(), view)):
        for key in list(hooks._waiting):
            hooks._drop_hooks(key, "the process is stopping")
        wait_for_hooks(services)
        assert is_locked(services, "dropped")


@SYNC_AND_ASYNC
def test_dependency_lock_is_held_until_caller_ends(services: Services, stock: Stock) -> None:
    def plain() -> Iterator[None]:
        with stock.client.lock("earlier"):
            pass
        yield from hold(stock.client.lock("alice"))

    async def asynchronous() -> AsyncIterator[None]:
        async with stock.client.lock("alice"):
            yield

    stock.route(spend, Depends(asynchronous if stock.is_async else plain))
    with checkout(services, stock.web.post, "/take"):
        assert is_locked(services)
        assert not is_locked(services, "earlier", 30)
    assert not is_locked(services, timeout=60)
    stock.wait_for_hooks()


@pytest.mark.parametrize("stock", ["asyncpg"], indirect=True)
def test_tasks_of_one_function_share_a_lock(services: Services, stock: Stock) -> None:
    async def work() -> None:
        async with stock.client.lock("alice"):
            await asyncio.sleep(0.01)

    @stock.app.post("/tasks")
    @atomic(stock.sessions, join=True)
    async def tasks(session: AsyncSession) -> None:
        await asyncio.gather(work(), work())

    with checkout(services, stock.web.post, "/tasks"):
        assert is_locked(services)
    stock.wait_for_hooks()
    assert not is_locked(services, timeout=60)


@SYNC_AND_ASYNC
@COMMIT_AND_ABORT
def test_listeners_run_after_caller_ends(services: Services, stock: Stock, commits: bool) -> None:
    def view(session: Any) -> None:
        def on_commit(given: Any) -> None:
            in_loop = asyncio._get_running_loop() is not None
            seen.append((given is session, in_loop, given.info["account"].amount, services.banks["stock"].balance()))

        session.info["account"] = spend(session)
        event.listen(session, "after_commit", on_commit)
        event.listen(session, "after_rollback", lambda _: seen.append("rollback"))
        event.listen(session, "after_transaction_end", lambda given, _: given.info.clear())

    seen: list[object] = []
    stock.route(view)
    with checkout(services, stock.web.post, "/take", commits=commits):
        assert seen == []
    stock.wait_for_hooks()
    assert seen == [(True, stock.is_async, 99, 99) if commits else "rollback"]


@COMMIT_AND_ABORT
def test_reused_session_keeps_the_info_of_each_transaction_apart(services: Services, commits: bool) -> None:
    session, sent = services.sessions("stock", info={"tenant": "a"})(), list[object]()
    event.listen(session, "after_commit", lambda given: sent.append((given.info["tenant"], given.info.pop("mails"))))

    def mail(name: str) -> Callable[[Any], None]:
        return lambda given: given.info.setdefault("mails", []).append(name)

    with checkout(services, serve(session, mail("joined")), commits=commits):
        with raftcoord.separately():
            session.run(mail("alone"))
        assert sent == [("a", ["alone"])]
    wait_for_hooks(services)
    assert sent[1:] == [("a", ["joined"])] * commits


def test_connection_of_a_late_listener_is_returned(services: Services) -> None:
    session, seen = services.sessions("stock")(), list[object]()
    event.listen(session, "after_soft_rollback", lambda given, _: seen.append(given.connection()))
    with checkout(services, serve(session, spend), commits=False):
        pass
    until(lambda: seen and not session.bind.pool.checkedout())


def test_django_lock_and_caches_follow_the_callers_commit(tmp_path: Path) -> None:
    """It runs in its own process, because django-cachalot changes Django's classes."""
    pytest.importorskip("cachalot")
    program = Path(__file__).with_name("cached_shop.py")
    done = subprocess.run([sys.executable, "-P", program], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr

"""When a keyed session with a pool listener connects, and where its duplicates wait."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Barrier
from typing import Any
from uuid import uuid4

import pytest
from sqlalchemy import create_engine, event, text

from raftcoord import LocalProtocolError, RequestInProgress
from raftcoord.integrations.sqlalchemy import Session, attach
from tests.services.orm import Services, services, spend, started
from tests.steps.conftest import provider
from tests.steps.provider import Provider, charge, confirm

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
            session.run(lambda _: seen.append("no statement"), key=f"{key}-2")
    assert (seen, services.spent()) == (["function", "checkout", "no statement"], {"stock": 1})


@pytest.mark.parametrize("size", [1, 2])
def test_duplicates_share_a_small_pool(services: Services, sessions: Any, provider: Provider, size: int) -> None:
    def work(session: Session) -> str:
        all_started.wait(30)
        charged = session.step(charge, "visa", 5)
        assert engine.pool.checkedout()
        spend(session)
        return charged

    def send(_: int) -> Any:
        with sessions(bind=engine) as session:
            return session.run(work, key=key, attempts=1)

    engine: Any = attach(create_engine(services.url("stock"), pool_size=size, max_overflow=0), "stock")
    services.callback(engine.dispose)
    event.listen(engine, "checkout", lambda *_: None)
    key, all_started = uuid4().hex, Barrier(4)
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(send, range(4)))) == 1
    assert (len(provider.paid), services.spent()) == (1, {"stock": 1})


@pytest.mark.parametrize("start", ["swallow", "translate", "call", "http", "other database"])
def test_duplicate_is_reported_before_any_effect(services: Services, sessions: Any, start: str) -> None:
    def duplicate(session: Session) -> None:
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

    def send() -> None:
        with sessions(timeout=1) as session, pytest.raises(RequestInProgress):
            session.run(duplicate, key=key, attempts=1)

    def first(session: Session) -> None:
        spend(session)
        pool.submit(send).result()

    key = uuid4().hex
    with sessions() as session, ThreadPoolExecutor(1) as pool:
        session.run(first, key=key, attempts=1)
    assert services.spent() == {"stock": 1}


@pytest.mark.parametrize("is_early", [False, True])
def test_copy_of_engine_does_not_lose_a_task(services: Services, sessions: Any, is_early: bool) -> None:
    def work(session: Session) -> None:
        if is_early:
            session.connection(bind_arguments={"bind": services.orders.kw["bind"]})
        session.after_commit(confirm, 1)
        session.execute(SPEND, bind_arguments={"bind": sessions.kw["bind"].execution_options(tenant="a")})

    key = uuid4().hex
    with sessions() as session, suppress(LocalProtocolError):
        session.run(work, key=key)
    tasks = services.banks["stock"].sql(f"SELECT 1 FROM raftcoord.rc_tasks WHERE request_key = '{key}'")
    assert (services.spent(), len(tasks)) == (({}, 0) if is_early else ({"stock": 1}, 1))

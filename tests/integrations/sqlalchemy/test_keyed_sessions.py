"""When a keyed session connects, which errors it retries, and what tracers see."""

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import create_engine, event, make_url, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import create_async_engine

from raftcoord import AsyncClient, testing
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from tests.databases.conflicts import SPEND, Rival
from tests.support.new_process import NewProcess


async def count_attempts(session: Any, url: str, shape: str) -> int:
    async def run_statements() -> None:
        for sql in rival.statements():
            await session.execute(text(sql))

    async def work(_: object) -> None:
        if shape == "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(run_statements())
            return
        try:
            await run_statements()
        except DBAPIError as error:
            if shape == "own error":
                raise KeyError from error
            raise

    with Rival(url) as rival, suppress(DBAPIError, KeyError, ExceptionGroup):
        await session.run(work, isolation_level="REPEATABLE READ")
    return rival.attempts


async def use_session(url: str, tenant: str, result: str, shapes: list[str]) -> dict[str, Any]:
    async def bill(session: Any) -> str:
        nonlocal tenant
        tenant = "new"
        await session.execute(text(SPEND))
        return result

    def trace(connection: Any, _: object) -> None:
        connection.driver_connection.add_query_logger(lambda record: traced.append(record.query))

    os.environ["RAFTCOORD_URL"], seen, traced = "none", dict[str, Any](), list[str]()
    engine = attach(create_async_engine(url.replace("://", "+asyncpg://")), "orders")
    event.listen(engine.sync_engine, "connect", trace)
    event.listen(engine.sync_engine, "checkout", lambda *_: seen.setdefault("tenant", tenant))
    async with AsyncClient.from_env(resources={"orders": url}) as client:
        session = AsyncSession(engine, client=client, timeout=60)
        assert await session.run(bill, key="1") == result
        seen["attempts"] = [await count_attempts(session, url, shape) for shape in shapes]
    await engine.dispose()
    return {**seen, "leaks": any("secret" in sql or b"secret".hex() in sql for sql in traced)}


@pytest.mark.slow("it starts two programs")
def test_session_connects_late_retries_conflicts_and_hides_values(in_new_process: NewProcess, postgresql: Any) -> None:
    expected = {"tenant": "new", "attempts": [3, 3], "leaks": False}
    assert in_new_process(use_session, postgresql, "previous", "secret", ["plain", "group"]) == expected
    assert in_new_process(use_session, postgresql, "new", "public", ["own error"]) == {**expected, "attempts": [1]}


def count_django_attempts(url: str, config: str) -> int:
    import django
    import pymysql
    from django.conf import settings
    from django.db import connection

    pymysql.install_as_MySQLdb()
    place = make_url(url)
    engine = "django.db.backends." + place.drivername.replace("mariadb", "mysql")
    database = {
        "ENGINE": engine,
        "HOST": place.host,
        "PORT": place.port,
        "USER": place.username,
        "NAME": place.database,
    }
    settings.configure(
        INSTALLED_APPS=["raftcoord.django"],
        RAFTCOORD={"WORKER": False, "CONFIG": config},
        DATABASES={"default": database},
    )
    django.setup()
    from raftcoord.django import atomic

    @atomic(attempts=3, timeout=60, isolation_level="REPEATABLE READ")
    def work() -> None:
        for sql in rival.statements():
            connection.cursor().execute(sql)

    with Rival(url) as rival:
        work()
    return rival.attempts


@pytest.mark.slow("it starts Django")
@pytest.mark.parametrize("server", ["postgresql", pytest.param("mariadb", marks=pytest.mark.nightly)])
def test_django_retries_conflict_and_deadlock(
    in_new_process: NewProcess, config: Any, request: pytest.FixtureRequest, server: str
) -> None:
    assert in_new_process(count_django_attempts, request.getfixturevalue(server), str(config.path)) == 3


def click_twice(url: str) -> int:
    """Return how often the function runs if a duplicate arrives before its first statement."""

    def buy(session: Session) -> None:
        runs.append(session)
        if len(runs) == 1:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(click, 1).exception()

    def click(timeout: float) -> None:
        with Session(engine, client=client, timeout=timeout) as session:
            session.run(buy, key="order-1", attempts=1)

    runs: list[Session] = []
    engine = attach(create_engine(url.replace("://", "+psycopg://")), "shop")
    with testing.cluster({"shop": url}) as cluster, cluster.client() as client:
        click(60)
    return len(runs)


@pytest.mark.slow("it starts a program with a cluster")
def test_duplicate_waits_before_function(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(click_twice, postgresql) == 1

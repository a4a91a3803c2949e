"""Each driver and framework retries a real conflict and a real deadlock. Django's test is among the release pairs."""

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from typing import Any
from uuid import uuid4

import psycopg
import pytest
import transaction
from fastapi import FastAPI
from flask import Flask
from flask_sqlalchemy import SQLAlchemy
from flask_sqlalchemy.session import Session as FlaskSession
from sqlalchemy import text

from raftcoord import ConnectionLost, InDoubt, Refused
from raftcoord.fastapi import AsyncSession, Session, atomic, attach
from raftcoord.integrations.zope import join
from tests.client.txn.joined.orm import Services, services, started
from tests.databases.conflicts import Rival
from tests.databases.connections import ASYNC, SYNC, connected, execute_sql, import_or_skip, maybe_await
from tests.steps.engines import web_client

__all__ = ["services", "started"]

LEVEL: dict[str, Any] = {"isolation_level": "REPEATABLE READ"}


@pytest.fixture
def rival(services: Services) -> Iterator[Rival]:
    with Rival(services.banks["stock"].url) as made:
        yield made


def each_of(drivers: dict[str, Any]) -> Any:
    cases = [(kind, name) for name, (kind, _) in drivers.items() if kind != "sqlite"]
    return pytest.mark.parametrize(("services", "name"), cases, indirect=["services"])


def check_third_attempt_committed(services: Services, rival: Rival) -> None:
    assert (rival.attempts, services.spent()) == (3, {"stock": 1})


def run_statements(session: Any, rival: Rival) -> None:
    for sql in rival.statements():
        session.execute(text(sql))


@each_of(SYNC)
def test_client_retries(services: Services, rival: Rival, name: str) -> None:
    def work(tx: Any) -> None:
        cursor = tx.enlist(connection, "stock").cursor()
        for sql in rival.statements():
            cursor.execute(sql)
            if cursor.description:
                cursor.fetchall()

    with closing(SYNC[name][1](services.banks["stock"])) as connection:
        services.client.run(work, timeout=60, **LEVEL)
    check_third_attempt_committed(services, rival)


@each_of(ASYNC)
async def test_asynchronous_client_retries_task_group(services: Services, rival: Rival, name: str) -> None:
    async def work(tx: Any) -> None:
        await tx.enlist(connection, "stock")
        for sql in rival.statements():
            async with asyncio.TaskGroup() as group:
                group.create_task(execute_sql(connection, sql))

    async with services.cluster.async_client() as client, connected(ASYNC[name], services.banks["stock"]) as connection:
        await client.run(work, timeout=60, **LEVEL)
    check_third_attempt_committed(services, rival)


@pytest.mark.parametrize("entry", ["run", "fastapi"])
@each_of(
    dict.fromkeys(("psycopg", "psycopg2", "pg8000", "psycopg_async", "asyncpg"), ("postgresql", 0))
    | dict.fromkeys(("pymysql", "mysqldb", "mysqlconnector", "mariadbconnector", "aiomysql", "asyncmy"), ("mariadb", 0))
)
async def test_session_retries(services: Services, rival: Rival, name: str, entry: str) -> None:
    def work(session: Session) -> None:
        run_statements(session, rival)

    async def work_async(session: AsyncSession) -> None:
        await session.run_sync(run_statements, rival)

    import_or_skip({"mysqldb": "MySQLdb", "mariadbconnector": "mariadb"}.get(name, "sqlalchemy"))
    async with AsyncExitStack() as stack:
        function: Any = work
        if services.url("stock", name).get_dialect().is_async:
            client = await stack.enter_async_context(services.cluster.async_client(home="stock"))
            sessions, function = services.async_sessions("stock", name, client), work_async
        else:
            sessions = services.sessions(
                "stock", name, client=stack.enter_context(services.cluster.client(home="stock"))
            )
        stack.push_async_callback(lambda: maybe_await(sessions.kw["bind"].dispose()))
        if entry == "run":
            await maybe_await(sessions().run(function, key=uuid4().hex, **LEVEL))
        else:
            (app := FastAPI()).post("/")(atomic(sessions, attempts=3, **LEVEL)(function))
            async with web_client(app) as web:
                assert (await web.post("/")).status_code == 200
    check_third_attempt_committed(services, rival)


def test_flask_retries(services: Services, rival: Rival) -> None:
    app, kind = Flask(__name__), type("Session", (Session, FlaskSession), {})
    app.config["SQLALCHEMY_DATABASE_URI"] = services.url("stock")
    db: Any = SQLAlchemy(app, session_options={"class_": kind, "client": services.client, "timeout": 60})
    with app.app_context():
        services.callback(attach(db.engine, "stock").dispose)
        db.session().run(lambda session: run_statements(session, rival), **LEVEL)
    check_third_attempt_committed(services, rival)


def test_zope_retries_until_it_has_committed(services: Services, rival: Rival) -> None:
    with psycopg.connect(services.banks["stock"].url) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        for attempt in transaction.manager.attempts(3):
            with attempt:
                (manager := join(services.client, timeout=60)).enlist(connection, "stock")
                for sql in rival.statements():
                    connection.execute(sql)
    check_third_attempt_committed(services, rival)
    assert not manager.should_retry(psycopg.errors.DeadlockDetected())  # from another manager's tpc_finish


@pytest.mark.parametrize("shape", ["cause", "group"])
@pytest.mark.parametrize("kind", [KeyError, Refused, ConnectionLost, InDoubt])
def test_conflict_does_not_make_another_error_retryable(
    services: Services, rival: Rival, kind: Any, shape: str
) -> None:
    def work(session: Session) -> None:
        other = kind(session.txid, "unknown") if kind is InDoubt else kind("no")
        try:
            run_statements(session, rival)
        except Exception as error:
            raise (other if shape == "cause" else ExceptionGroup("", [error, other])) from error

    with services.cluster.client(home="stock") as client, services.sessions("stock", client=client)() as session:
        key = uuid4().hex if shape == "group" else None
        with pytest.raises(kind if shape == "cause" else ExceptionGroup):
            session.run(work, key=key, **LEVEL)
    assert (rival.attempts, services.spent()) == (1, {})

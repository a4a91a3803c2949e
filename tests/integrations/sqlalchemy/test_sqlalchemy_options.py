"""Isolation levels, and commits that the database refuses, in Session.run, FastAPI and Flask."""

import pickle
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import Depends, FastAPI
from flask import Flask
from sqlalchemy import event, text
from sqlalchemy.exc import DatabaseError, IntegrityError, OperationalError
from werkzeug.exceptions import Conflict

import raftcoord
from raftcoord import AbortCause, Aborted, LocalProtocolError
from raftcoord.fastapi import AsyncSession, Session, atomic
from raftcoord.integrations.http import NOT_COMMITTED, answer
from raftcoord.integrations.sqlalchemy import JoinTicket
from tests.client.txn.joined.orm import Services, services, spend, started
from tests.steps.engines import Account, web_client
from tests.steps.provider import confirm

__all__ = ["services", "started"]

SERVERS = pytest.mark.parametrize("services", ["postgresql", "mariadb"], indirect=True)
SERIALIZABLE = {"isolation_level": "SERIALIZABLE"}
DUPLICATE = text("INSERT INTO seats VALUES (1), (1)")


def level_of(session: Any) -> str:
    return str(session.connection().get_isolation_level())


@pytest.fixture
def sessions(services: Services) -> Any:
    """Sessions for ``stock``, which is their home database."""
    return services.sessions("stock", client=services.enter_context(services.cluster.client(home="stock")))


@pytest.fixture
def seats(services: Services) -> None:
    services.banks["stock"].sql("CREATE TABLE IF NOT EXISTS seats (n INT UNIQUE DEFERRABLE INITIALLY DEFERRED)")


@pytest.fixture
def key(request: pytest.FixtureRequest) -> str:
    return str(request.node.name)


@SERVERS
def test_level_applies_to_one_run_only(services: Services, sessions: Any, key: str) -> None:
    """The connection's own level is not the dialect's default."""

    def sees_later_commit(session: Session) -> bool:
        before = session.scalar(read)
        bank.sql("UPDATE accounts SET amount = amount + 1")
        return bool(session.scalar(read) != before)

    bank, read = services.banks["stock"], text("SELECT amount FROM accounts")
    is_pg = bank.kind == "postgresql"
    own, other = ("REPEATABLE READ", "read committed") if is_pg else ("READ COMMITTED", "repeatable read")
    with sessions.kw["bind"].begin() as connection:
        connection.exec_driver_sql(f"SET SESSION {'CHARACTERISTICS AS ' * is_pg}TRANSACTION ISOLATION LEVEL {own}")
    with sessions() as session:
        for options in ({}, {"key": key}):
            assert session.run(sees_later_commit, isolation_level=other, **options) == is_pg
            assert session.run(sees_later_commit) != is_pg


def test_keyed_function_can_repeat_its_level_after_a_task(sessions: Any, key: str) -> None:
    def work(session: Session) -> str:
        session.after_commit(confirm, 1)
        session.connection(execution_options={"isolation_level": "READ COMMITTED"})
        return level_of(session)

    with sessions() as session:
        assert session.run(work, key=key) == "READ COMMITTED"


def test_level_applies_to_every_engine(services: Services, sessions: Any) -> None:
    def work(session: Session) -> list[str]:
        spend(session)
        return [session.connection(bind_arguments={"bind": each}).get_isolation_level() for each in engines]

    engines = services.orders.kw["bind"], sessions.kw["bind"]
    with services.orders() as session:
        assert session.run(work, isolation_level="REPEATABLE READ") == ["SERIALIZABLE", "REPEATABLE READ"]


@SERVERS
def test_key_still_commits_once_after_function_sets_level(services: Services, sessions: Any, key: str) -> None:
    def work(session: Session) -> str:
        session.connection(execution_options=SERIALIZABLE)
        spend(session)
        return level_of(session)

    for twophase in (False, True):
        with sessions(twophase=twophase) as session:
            assert [session.run(work, key=f"{key}{twophase}") for _ in range(2)] == ["SERIALIZABLE"] * 2
    assert services.spent() == {"stock": 2}


def test_duplicate_that_overtakes_the_restart_wins(services: Services, sessions: Any, key: str) -> None:
    def work(session: Session) -> str:
        session.connection(execution_options=SERIALIZABLE)
        spend(session)
        return str(session.info["name"])

    def overtake(*_: object) -> None:
        with raftcoord.separately(), sessions(info={"name": "duplicate"}) as duplicate:
            duplicate.run(work, key=key, operation="buy")

    def first(session: Session) -> str:
        event.listen(sessions.kw["bind"], "checkout", overtake, once=True)
        return work(session)

    with sessions(info={"name": "first"}) as session:
        assert session.run(first, key=key, operation="buy") == "duplicate"
    assert services.spent() == {"stock": 1}


@SERVERS
@pytest.mark.parametrize("in_function", [False, True])
def test_joined_view_gets_its_level(services: Services, sessions: Any, in_function: bool) -> None:
    def work(session: Session) -> str:
        session.connection(execution_options=SERIALIZABLE if in_function else {})
        spend(session)
        if services.banks["stock"].kind == "mariadb" and not in_function:  # the session's level is unchanged
            session.execute(text("DO SLEEP(0.11)"))  # the table is cached for 100 ms
            own = "information_schema.innodb_trx WHERE trx_mysql_thread_id = CONNECTION_ID()"
            return str(session.scalar(text(f"SELECT trx_isolation_level FROM {own}")))
        return level_of(session)

    def serve(headers: dict[str, str]) -> Any:
        ticket = JoinTicket(headers)
        with sessions() as session:
            level = session.run_joined(work, ticket, **({} if in_function else SERIALIZABLE))
        return ticket.add_receipt(SimpleNamespace(status_code=200, headers={}, level=level))

    with services.order() as order:
        assert order.http("stock", serve).level == "SERIALIZABLE"
    assert services.spent() == {"orders": 1, "stock": 1}


def test_level_that_cannot_be_applied_is_refused(services: Services, sessions: Any, key: str) -> None:
    def after_task(session: Session) -> None:
        session.after_commit(confirm, 1)
        session.connection(execution_options=SERIALIZABLE)

    with sessions() as session:
        with pytest.raises(LocalProtocolError, match="isolation_level must be one of"):
            session.run(spend, isolation_level="AUTOCOMMIT")
        with pytest.raises(LocalProtocolError, match="set the level in one place"):
            session.run(lambda each: each.connection(execution_options=SERIALIZABLE), isolation_level="READ COMMITTED")
        with pytest.raises(LocalProtocolError, match=r"pass isolation_level= to run\(\)"):
            session.run(after_task, key=key)
    with sessions.kw["bind"].connect() as connection, sessions(bind=connection) as session:
        with pytest.raises(LocalProtocolError, match="bound to a Connection with another level"):
            session.run(spend, **SERIALIZABLE)
        assert session.run(level_of, isolation_level="READ COMMITTED") == "READ COMMITTED"
    assert services.spent() == {}


async def test_asynchronous_run_and_endpoint_get_their_level(services: Services, key: str) -> None:
    async def read_level(session: AsyncSession) -> str:
        return await session.run_sync(level_of)

    async def get_session() -> AsyncIterator[AsyncSession]:
        async with made() as session:
            yield session

    of_session = Depends(get_session)

    async def get_account(session: AsyncSession = of_session) -> Any:
        return await session.get(Account, "alice")

    app, of_account = FastAPI(), Depends(get_account)

    @app.post("/")
    @atomic(key="Idempotency-Key", scope=None, isolation_level="SERIALIZABLE")
    async def endpoint(session: AsyncSession = of_session, account: Any = of_account) -> str:
        account.amount -= 1
        return await read_level(session)

    async with services.cluster.async_client(home="stock") as client, web_client(app) as web:
        made = services.async_sessions("stock", "asyncpg", client)
        assert (await web.post("/", headers={"Idempotency-Key": key})).json() == "SERIALIZABLE"
        async with made() as session:
            assert await session.run(read_level, isolation_level="REPEATABLE READ") == "REPEATABLE READ"
            assert await read_level(session) == "READ COMMITTED"
        await made.kw["bind"].dispose()
    assert services.spent() == {"stock": 1}


async def test_endpoint_is_refused_if_dependency_wrote_at_another_level(services: Services, sessions: Any) -> None:
    def get_session() -> Iterator[Session]:
        with sessions() as session:
            spend(session)
            yield session

    app, of_session = FastAPI(), Depends(get_session)

    @app.post("/")
    @atomic(isolation_level="SERIALIZABLE")
    def endpoint(session: Session = of_session) -> None:
        raise AssertionError

    async with web_client(app) as web:
        with pytest.raises(LocalProtocolError, match="move the dependency's work into the endpoint"):
            await web.post("/")
    assert services.spent() == {}
    with pytest.raises(LocalProtocolError, match="isolation_level must be one of"):
        atomic(isolation_level="HIGH")


@pytest.mark.usefixtures("seats")
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
@pytest.mark.parametrize("has_task", [False, True])
def test_deferred_constraint_is_aborted_and_keeps_its_class(services: Services, driver: str, has_task: bool) -> None:
    pytest.importorskip(driver)
    with (
        services.cluster.client(home="stock") as client,
        services.sessions("stock", driver, client=client)() as session,
    ):
        session.execute(DUPLICATE)
        if has_task:
            session.after_commit(confirm, 1)
        with pytest.raises(Aborted) as raised:
            session.commit()
        error: Any = raised.value
        kind = DatabaseError if driver == "pg8000" else IntegrityError
        assert isinstance(raised.value, kind)
        assert error.orig is error.__cause__
        assert (error.branch, answer(error)[1], "code" in answer(error)[0]) == ("stock", 409, False)
        assert isinstance(pickle.loads(pickle.dumps(error)), kind)
        spend(session)
        session.commit()
    assert services.spent() == {"stock": 1}


def test_serialization_failure_at_commit_is_retried(services: Services, sessions: Any, key: str) -> None:
    other = services.banks["stock"]

    def skew(session: Session) -> None:
        session.execute(text("UPDATE accounts SET amount = amount - 1 WHERE amount > 0"))
        if conflicts:
            other.sql(conflicts.pop())
            other.sql("INSERT INTO accounts SELECT 'bob', sum(amount) FROM accounts")
            other.sql("COMMIT")
            other.sql("DELETE FROM accounts WHERE name = 'bob'")

    with sessions() as session:
        conflicts = ["BEGIN ISOLATION LEVEL SERIALIZABLE"] * 3
        session.connection(execution_options=SERIALIZABLE)
        skew(session)
        with pytest.raises(OperationalError) as plain:
            session.commit()
        with pytest.raises(OperationalError) as keyed:
            session.run(skew, key=key, attempts=1, **SERIALIZABLE)
        for error in (plain.value, keyed.value):
            assert isinstance(error, Aborted)
            assert (error.cause, answer(error)[1]) == (AbortCause.SERIALIZATION, 503)
        session.run(skew, key=key, **SERIALIZABLE)
    assert services.spent() == {"stock": 1}


@pytest.mark.usefixtures("seats")
async def test_fastapi_answers_deferred_constraint_with_409(sessions: Any, key: str) -> None:
    app = FastAPI()

    @app.post("/")
    @atomic(sessions, key="Idempotency-Key", scope=None)
    def endpoint(session: Session) -> None:
        session.execute(DUPLICATE)

    async with web_client(app) as web:
        assert (await web.post("/", headers={"Idempotency-Key": key})).status_code == 409


@pytest.mark.usefixtures("seats")
def test_flask_answers_deferred_constraint_with_409(sessions: Any) -> None:
    app = Flask(__name__)
    for kind in NOT_COMMITTED:
        app.register_error_handler(kind, answer)

    @app.post("/")
    def view() -> str:
        with sessions.begin() as session:
            session.execute(DUPLICATE)
        return "booked"

    assert app.test_client().post("/").status_code == 409


def test_keyed_function_can_use_a_copy_of_the_engine(services: Services, sessions: Any, key: str) -> None:
    def work(session: Session) -> Any:
        connection = session.connection(bind_arguments={"bind": sessions.kw["bind"].execution_options(**SERIALIZABLE)})
        connection.execute(text("UPDATE accounts SET amount = amount - 1"))
        return connection.get_isolation_level()

    with sessions() as session:
        assert [session.run(work, key=key) for _ in range(2)] == ["SERIALIZABLE"] * 2
    assert services.spent() == {"stock": 1}


def test_exception_of_error_listener_is_raised_unchanged(sessions: Any, seats: None, key: str) -> None:
    @event.listens_for(sessions.kw["bind"], "handle_error")
    def translate(context: Any) -> None:
        raise Conflict

    with sessions() as session, pytest.raises(Conflict) as raised:
        session.run(lambda each: each.execute(DUPLICATE).close(), key=key, operation="order")
    assert (type(raised.value), raised.value.code) == (Conflict, 409)

"""Runs cases.py for each ORM and database, and checks the setups that are refused."""

import json
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from raftcoord.errors import ConfigError, LocalProtocolError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from raftcoord.participants.steps import RemoteStep
from tests.databases.banks import new_database
from tests.databases.pooler import Pooler
from tests.participants import seat_participant
from tests.participants.sql.orm.services import POOLER_PORT, SETUP
from tests.support.paths import ROOT, program_environment
from tests.support.until import until

ORMS = ("django", "sqlalchemy")
NIGHTLY = pytest.mark.nightly
STACKS = (
    *((orm, kind, "") for orm in ("async", "flask", "scoped") for kind in ("sqlite", "postgresql", "mariadb", "mysql")),
    ("async", "postgresql", "psycopg"),
    ("async", "mariadb", "asyncmy"),
    ("async", "mysql", "asyncmy"),
)
"""The ORM, database and variant of each run with asynchronous or scoped sessions."""


def list_stacks(*regular: tuple[str, str, str]) -> list[Any]:
    return [pytest.param(*each, marks=() if each in regular else NIGHTLY) for each in STACKS]


@pytest.fixture
def run_cases(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str, str, str, str], None]:
    def run(orm: str, kind: str, variant: str, selection: str) -> None:
        environment = program_environment()
        with ExitStack() as stack:
            url = f"sqlite:///{tmp_path}/shop.db"
            if kind != "sqlite":
                server = request.getfixturevalue(kind)
                url = server.create_database(new_database())
                environment[seat_participant.SERVER] = server.url("{}")
            if variant == "pooler":
                pooler = stack.enter_context(closing(Pooler(server)))
                until(pooler.is_ready, "a connection through PgBouncer")
                environment[POOLER_PORT] = str(pooler.port)
            environment[SETUP] = json.dumps([orm, url, variant])
            options = ["--noconftest", "-o", "addopts=", "-p", "no:django", "-p", "no:cacheprovider", "--tb=short"]
            command = [sys.executable, "-m", "pytest", *options, f"--basetemp={tmp_path}/cases", "-k", selection]
            done = subprocess.run(
                [*command, "tests/participants/sql/orm/cases.py"], cwd=ROOT, env=environment, check=False
            )
        assert done.returncode == 0

    return run


@pytest.mark.slow("it runs another pytest")
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("orm", "kind", "variant"),
    [
        *((orm, kind, "") for orm in ORMS for kind in ("sqlite", "mariadb")),
        *((orm, "postgresql", "repeatable read") for orm in ORMS),
        ("django", "postgresql", "pool"),
        *(pytest.param(orm, "mysql", "", marks=NIGHTLY) for orm in ORMS),
        *(pytest.param(orm, "postgresql", each, marks=NIGHTLY) for orm in ORMS for each in ("", "pooler", "psycopg2")),
        pytest.param("django", "mariadb", "repeatable read", marks=NIGHTLY),
        *list_stacks(("async", "postgresql", ""), ("flask", "sqlite", "")),
        pytest.param("async", "postgresql", "repeatable read", marks=NIGHTLY),
    ],
)
def test_functions_behave_as_in_plain_transactions(run_cases: Any, orm: str, kind: str, variant: str) -> None:
    run_cases(orm, kind, variant, "not Conformance")


@pytest.mark.slow("it runs another pytest")
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("orm", "kind", "variant"),
    [
        *((orm, "sqlite", "") for orm in ORMS),
        *(pytest.param(orm, kind, "", marks=NIGHTLY) for orm in ORMS for kind in ("postgresql", "mariadb", "mysql")),
        *list_stacks(("async", "sqlite", "")),
    ],
)
def test_conformance(run_cases: Any, orm: str, kind: str, variant: str) -> None:
    run_cases(orm, kind, variant, "Conformance")


# -- refused setups


async def reserve_later(self: object, session: object, payload: object) -> None:
    pass


@pytest.mark.parametrize(
    ("base", "attributes", "options", "message"),
    [
        (DatabaseParticipant, {"cancel": reserve_later}, {}, "Stock.cancel is asynchronous"),
        (DatabaseParticipant, {"share_transactions": True}, {}, "remove Stock.share_transactions"),
        (DatabaseParticipant, {}, {"configure": print}, "set up the connection in your ORM"),
        (RemoteStep, {}, {}, "pass a URL"),
    ],
)
def test_unsupported_class_is_refused_at_the_start(
    tmp_path: Path, base: type, attributes: dict[str, object], options: dict[str, object], message: str
) -> None:
    functions = dict.fromkeys(("reserve", "confirm", "cancel", "do", "undo"), lambda *_: None)
    database = SqlAlchemyDatabase(sessionmaker(sqlalchemy.create_engine(f"sqlite:///{tmp_path}/shop.db")))
    with pytest.raises(LocalProtocolError, match=message):
        type("Stock", (base,), functions | attributes)("stock", database, **options)
    assert not list(tmp_path.iterdir())


ENGINE = sqlalchemy.create_engine("sqlite://")
ASYNC_ENGINE = create_async_engine("sqlite+aiosqlite://")


def test_sessionmaker_without_its_adapter_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"SqlAlchemyDatabase\(sessionmaker\), got sessionmaker"):
        seat_participant.Till("till", sessionmaker(ENGINE))


class RoutingSession(Session):
    def get_bind(self, *_: Any, **__: Any) -> sqlalchemy.Engine:
        return ENGINE


@pytest.mark.parametrize(
    ("sessions", "message"),
    [
        (sessionmaker(ASYNC_ENGINE), r"pass async_sessionmaker\(engine\)"),
        (sessionmaker(ASYNC_ENGINE.sync_engine), "not a synchronous driver"),
        (async_sessionmaker(ENGINE), "an engine from create_async_engine"),
        (async_sessionmaker(ASYNC_ENGINE, sync_session_class=RoutingSession), "choose their own connection"),
        (async_sessionmaker(ASYNC_ENGINE, binds={sqlalchemy.table("other"): ASYNC_ENGINE}), "their own connection"),
        (async_scoped_session(async_sessionmaker(ASYNC_ENGINE), object), "this async_scoped_session is not"),
        (ENGINE, "this Engine is not"),
        (sessionmaker(), "not bound to a synchronous engine"),
        (sessionmaker(ENGINE, class_=RoutingSession), "choose their own connection"),
        (sessionmaker(ENGINE, binds={sqlalchemy.table("other"): ENGINE}), "choose their own connection"),
        (SQLAlchemy().session, "pass context=app.app_context"),
        (scoped_session(sessionmaker(ENGINE), lambda: 1), "threads share this scoped_session's scope"),
        (scoped_session(sessionmaker()), "bind it to an engine"),
        (scoped_session(lambda: Session(ENGINE)), "with a sessionmaker"),
        (sessionmaker(ENGINE), "in-memory"),
    ],
    ids=lambda each: each if isinstance(each, str) else type(each).__name__,
)
def test_unsupported_sessions_are_refused_at_the_start(sessions: Any, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        seat_participant.Till("till", SqlAlchemyDatabase(sessions))


def test_plain_function_with_asynchronous_sessions_is_refused_at_the_start(tmp_path: Path) -> None:
    database = SqlAlchemyDatabase(async_sessionmaker(create_async_engine(f"sqlite+aiosqlite:///{tmp_path}/shop.db")))
    functions = {"reserve": reserve_later, "confirm": reserve_later, "cancel": lambda *_: None}
    with pytest.raises(LocalProtocolError, match=r"Stock\.cancel receives an AsyncSession, so define it with async"):
        type("Stock", (DatabaseParticipant,), functions)("stock", database)
    assert not list(tmp_path.iterdir())


def test_context_without_scoped_session_is_refused() -> None:
    with pytest.raises(ConfigError, match="context requires a scoped_session"):
        SqlAlchemyDatabase(sessionmaker(ENGINE), context=ExitStack)

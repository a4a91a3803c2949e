"""Banks in each database, and support for coroutine tests."""

import asyncio
import inspect
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.databases.connections import ASYNC, ON_MYSQL, SYNC, Made


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run a coroutine test in a new event loop, for five minutes at most."""
    test = pyfuncitem.obj
    if not inspect.iscoroutinefunction(test):
        return None
    arguments = {name: pyfuncitem.funcargs[name] for name in inspect.signature(test).parameters}

    async def run() -> None:
        async with asyncio.timeout(300):
            await test(**arguments)

    asyncio.run(run())
    return True


@pytest.fixture
def driver(request: pytest.FixtureRequest) -> Made:
    """The driver selected by the test parameter. Coroutine tests get an asynchronous one."""
    return (ASYNC if inspect.iscoroutinefunction(request.function) else SYNC)[request.param.removesuffix(ON_MYSQL)]


@pytest.fixture
def bank(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Bank]:
    """A bank in the selected driver's database."""
    kind = request.getfixturevalue("driver")[0]
    made: Bank
    if kind == "postgresql":
        made = PostgreSqlBank(request.getfixturevalue("postgresql"))
    elif kind == "mariadb":
        is_mysql = ON_MYSQL in request.node.name
        made = MariaDbBank(request.getfixturevalue("mysql" if is_mysql else "mariadb"))
    else:
        made = SqliteBank(tmp_path / "bank.db")
    yield made
    made.close()


@pytest.fixture
def pg(postgresql: DatabaseServer) -> Iterator[PostgreSqlBank]:
    made = PostgreSqlBank(postgresql)
    yield made
    made.close()


@pytest.fixture
def my(mariadb: DatabaseServer) -> Iterator[MariaDbBank]:
    made = MariaDbBank(mariadb)
    yield made
    made.close()


@pytest.fixture
def other(tmp_path: Path) -> Iterator[SqliteBank]:
    """A second bank, for the transaction's other branch."""
    made = SqliteBank(tmp_path / "other.db")
    yield made
    made.close()

"""A cluster with the databases ``orders``, ``stock`` and ``points``, and SQLAlchemy sessions for them."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest
from sqlalchemy import URL, create_engine, make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from raftcoord import AsyncClient, testing
from raftcoord.api.messages.tickets import RECEIPT_HEADER
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank, SqliteBank
from tests.steps.engines import Account
from tests.support.until import until

_DIALECTS = {"postgresql": "postgresql", "mariadb": "mysql", "sqlite": "sqlite"}
_DRIVERS = {"postgresql": "psycopg", "mariadb": "pymysql", "sqlite": "pysqlite"}


class Services(ExitStack):
    def __init__(self, banks: dict[str, Bank]) -> None:
        super().__init__()
        self.banks = {name: self.enter_context(closing(each)) for name, each in banks.items()}
        self.cluster = self.enter_context(testing.cluster(resources={name: each.url for name, each in banks.items()}))
        self.client = self.cluster.client()
        self.orders = self.sessions("orders")

    def url(self, name: str, driver: str = "") -> URL:
        bank = self.banks[name]
        return make_url(bank.url).set(drivername=f"{_DIALECTS[bank.kind]}+{driver or _DRIVERS[bank.kind]}")

    def sessions(self, name: str, driver: str = "", **options: Any) -> Any:
        engine = attach(create_engine(self.url(name, driver)), name)
        self.callback(engine.dispose)
        return sessionmaker(engine, class_=Session, **{"client": self.client, "timeout": 60, **options})

    def async_sessions(self, name: str, driver: str, client: AsyncClient) -> Any:
        engine = attach(create_async_engine(self.url(name, driver)), name)
        return async_sessionmaker(engine, class_=AsyncSession, client=client, timeout=60)

    @contextmanager
    def order(self) -> Iterator[Any]:
        with self.orders.begin() as session:
            spend(session)
            yield session

    def spent(self) -> dict[str, int]:
        """The committed work, once nothing is prepared."""
        until(lambda: not any(each.prepared() for each in self.banks.values()))
        return {name: amount for name, each in self.banks.items() if (amount := 100 - each.balance())}


def spend(session: Any) -> Any:
    account = session.get(Account, "alice")
    account.amount -= 1
    session.flush()
    return account


def state_of(response: Any) -> str:
    return str(response.headers[RECEIPT_HEADER].split()[1])


class Recorded:
    """Sends requests with ``post``, and keeps the headers and the response of the last one."""

    def __init__(self, post: Callable[..., Any]) -> None:
        self._post = post

    def __call__(self, path: str, headers: dict[str, str]) -> Any:
        self.headers, self.response = headers, self._post(path, headers=headers)
        return self.response

    @property
    def result(self) -> tuple[int, str]:
        return self.response.status_code, state_of(self.response)


@pytest.fixture(scope="module")
def started() -> Iterator[dict[str, Services]]:
    yield (found := dict[str, Services]())
    for each in found.values():
        each.close()


@pytest.fixture
def services(request: pytest.FixtureRequest, started: dict[str, Services], tmp_path_factory: Any) -> Services:
    """Provide the cluster, parametrized by the database type of ``stock``."""
    kind = getattr(request, "param", "postgresql")
    if kind not in started:
        path, on_server = tmp_path_factory.mktemp("services"), PostgreSqlBank if kind == "postgresql" else MariaDbBank
        stock = SqliteBank(path / "stock.db") if kind == "sqlite" else on_server(request.getfixturevalue(kind))
        others = {name: SqliteBank(path / f"{name}.db") for name in ("orders", "points")}
        started[kind] = Services({"stock": stock, **others})
    for name in started[kind].spent():
        started[kind].banks[name].sql("UPDATE accounts SET amount = 100")
    return started[kind]

"""The model of SQLAlchemy's tutorial in a PostgreSQL and a MariaDB, with any two drivers, and its state as seen
from outside.
"""

from collections.abc import Awaitable, Callable
from typing import Any

from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker
from sqlalchemy.schema import CreateTable

from raftcoord import ABORT, AsyncClient, Client, InDoubt, Outcome, TxId, Verdict
from raftcoord.integrations.sqlalchemy import Session, attach
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank
from tests.integrations.recipes.model import Address, Base, User
from tests.integrations.world import Banks, HookedClient


def create(engine: Any, model: type[Base]) -> None:
    """Create the table without foreign keys, because the other table is in another database."""
    with engine.begin() as connection:
        connection.execute(CreateTable(model.__table__, include_foreign_key_constraints=[]))  # type: ignore[arg-type]


def url(bank: Bank, driver: str) -> str:
    """Return the URL in SQLAlchemy's form."""
    if isinstance(bank, PostgreSqlBank):
        return f"postgresql+{driver}://postgres@127.0.0.1:{bank.server.port}/{bank.database}"
    assert isinstance(bank, MariaDbBank)
    kind = "mariadb" if driver == "mariadbconnector" else "mysql"
    return f"{kind}+{driver}://root@127.0.0.1:{bank.server.port}/{bank.database}"


class Shop(Banks):
    """Users in PostgreSQL, addresses in MariaDB. ``urls``: with the most common drivers."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.urls = (url(self.ledger, "psycopg"), url(self.orders, "pymysql"))
        for each, model in zip(self.urls, (User, Address), strict=True):
            engine = create_engine(each)
            create(engine, model)
            engine.dispose()
        self._engines: list[Any] = []

    def rows(self) -> tuple[int, int]:
        """Return the number of committed users and addresses."""
        ((users,),) = self.ledger.sql("SELECT count(*) FROM user_account")
        ((addresses,),) = self.orders.sql("SELECT count(*) FROM address")
        return int(users), int(addresses)

    def engines(self, ledger_url: str = "", orders_url: str = "", **options: Any) -> tuple[Any, Any]:
        """Two attached engines with one connection each, so that the next user gets the connection that
        was returned.
        """
        made = [
            attach(create_engine(url or default, pool_size=1, max_overflow=0, pool_timeout=5, **options), name)
            for url, default, name in zip((ledger_url, orders_url), self.urls, ("ledger", "orders"), strict=True)
        ]
        self._engines += made
        return made[0], made[1]

    def sessions(self, client: Client, engines: tuple[Any, Any] | None = None, **options: Any) -> Any:
        """Return a sessionmaker bound to both engines."""
        ledger, orders = engines or self.engines()
        options = {"timeout": 60, "client": client, **options}
        return sessionmaker(class_=Session, binds={User: ledger, Address: orders}, **options)

    def clear(self, client: Client) -> None:
        """Remove all rows, connections of earlier tests and prepared branches."""
        for engine in self._engines:
            engine.dispose()
        self._engines.clear()
        for side in (0, 1):
            self.cut(side)
        self.resolve(client)
        self.ledger.sql("DELETE FROM user_account")
        self.orders.sql("DELETE FROM address")

    def cut(self, side: int) -> None:
        """End all sessions on one side, as an administrator would, and wait until they have ended."""
        (self.ledger, self.orders)[side].end_other_sessions()


def spongebob() -> User:
    """Return a user with an address: one row on each side."""
    return User(name="spongebob", fullname="Spongebob Squarepants", addresses=[Address(email_address="s@example.org")])


def in_doubt(txid: TxId) -> None:
    """Simulate a lost response to the decision. Pass this as a client's ``after`` hook."""
    raise InDoubt(txid, "no node has answered")


def abort_once(astray: HookedClient) -> None:
    """Another program aborts the next transaction just before it is committed."""

    def abort(txid: TxId) -> None:
        del astray.before
        astray.decide(txid, ABORT)

    astray.before = abort  # type: ignore[method-assign]


class AsyncHookedClient(AsyncClient):
    """An AsyncClient whose ``decide`` calls ``before(txid)`` first, or ``after(txid)`` afterwards."""

    before: Callable[[TxId], Awaitable[None]]
    after: Callable[[TxId], Awaitable[None]]

    async def decide(self, txid: TxId | str, verdict: Verdict, *args: Any, **kwargs: Any) -> Outcome:
        if hasattr(self, "before"):
            await self.before(TxId.parse(txid))
        outcome = await super().decide(txid, verdict, *args, **kwargs)
        if hasattr(self, "after"):
            await self.after(TxId.parse(txid))
        return outcome

"""Plain and coordinated transfers for ``bench databases``, implemented for each kind of driver.

- A plain transfer runs its statements, then prepares and commits in both databases. It records no decision, so a crash
  leaves the outcome unknown.
- A coordinated transfer runs the same statements inside ``client.transaction()``, which adds markers and a replicated
  decision.

All transfer methods are coroutines. With synchronous drivers, they block and never suspend.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.synchronous import Client
from raftcoord.databases import registry
from raftcoord.databases.database import Driver, NativeTpcSql
from raftcoord.errors import ConfigError
from raftcoord.types import TxId

BRANCHES: Final = ("first", "second")
SQLALCHEMY: Final = "sqlalchemy"

_TIMEOUT_S: Final = 60.0
_UPDATE: Final = "UPDATE accounts SET cents = cents + %s WHERE bank = %s AND account = %s AND cents + %s >= 0"
_INSERT: Final = "INSERT INTO payments (order_id, txid, bank, account, cents) VALUES (%s, %s, %s, %s, %s)"
_ASYNCPG_SQL: Final = {sql: sql % tuple(f"${n + 1}" for n in range(sql.count("%s"))) for sql in (_UPDATE, _INSERT)}
_DRIVERS_WITH_TPC_API: Final = ("psycopg2", "pg8000")
"""These drivers use their tpc_* methods in a plain transfer."""


def drivers_for(name: str, kinds: Sequence[str]) -> list[Driver] | None:
    """Return the driver to use for each database kind in ``kinds``.

    If ``name`` is "" or SQLALCHEMY, each database gets its default driver. Otherwise, all databases get the driver
    ``name``, and the result is None if that driver does not support every kind. Raises ConfigError if the named driver
    is unknown or not installed.
    """
    known = {driver.name: driver for each in registry.DATABASES if each.server for driver in each.drivers}
    if name in ("", SQLALCHEMY):
        return [
            registry.get_database(kind).synchronous_driver() or registry.get_database(kind).drivers[0] for kind in kinds
        ]
    if name not in known:
        raise ConfigError(f"there is no driver {name!r} for a server; use one of {', '.join(known)}, {SQLALCHEMY}")
    if not known[name].installed:
        raise ConfigError(f"the driver {name} is not installed; install it, or choose another one")
    return (
        [known[name]] * len(kinds)
        if all(known[name] in registry.get_database(kind).drivers for kind in kinds)
        else None
    )


class Transfer(NamedTuple):
    """A transfer of ``cents`` from an account in the first database to the same account in the second."""

    txid: TxId
    account: int
    cents: int

    def statements(self, branch: str) -> tuple[tuple[str, tuple[Any, ...]], ...]:
        cents, account = -self.cents if branch == BRANCHES[0] else self.cents, str(self.account)
        return (_UPDATE, (cents, branch, account, cents)), (
            _INSERT,
            (self.account, str(self.txid), branch, account, cents),
        )


def _native_tpc_sql(driver: Driver) -> NativeTpcSql:
    by_hand = registry.get_database(driver.kind).statements.by_hand
    assert by_hand is not None
    return by_hand


class _BranchConnection:
    """Runs one branch of a transfer on a synchronous connection."""

    def __init__(self, branch: str, driver: Driver, url: str) -> None:
        self.branch, self.connection = branch, driver.connect(url)
        self._sql, self._has_tpc = _native_tpc_sql(driver), driver.name in _DRIVERS_WITH_TPC_API
        self._execute = partial(self.connection.cursor().execute, **self._sql.options)

    def pay(self, transfer: Transfer) -> None:
        cursor = self.connection.cursor()
        for statement in transfer.statements(self.branch):
            cursor.execute(*statement)
        cursor.close()

    def begin(self, txid: TxId) -> None:
        if self._has_tpc:
            self.connection.tpc_begin(self.connection.xid(1, str(txid), self.branch))
        for sql in self._sql.begin:
            self._execute(sql.format(txid))

    def prepare(self, txid: TxId) -> None:
        if self._has_tpc:
            self.connection.tpc_prepare()
            return
        for sql in self._sql.prepare:
            self._execute(sql.format(txid))

    def commit(self, txid: TxId) -> None:
        if self._has_tpc:
            self.connection.tpc_commit()
            return
        if self._sql.outside:
            self.connection.autocommit = True
        self._execute(self._sql.commit.format(txid))
        if self._sql.outside:
            self.connection.autocommit = False


class SyncTransferRunner:
    """Runs transfers through synchronous drivers."""

    def __init__(self, client: Client, drivers: Sequence[Driver], urls: Sequence[str]) -> None:
        self._client = client
        self._sides = [_BranchConnection(*each) for each in zip(BRANCHES, drivers, urls, strict=True)]

    async def plain(self, transfer: Transfer) -> None:
        for side in self._sides:
            side.begin(transfer.txid)
            side.pay(transfer)
        for side in self._sides:
            side.prepare(transfer.txid)
        for side in self._sides:
            side.commit(transfer.txid)

    async def coordinated(self, transfer: Transfer) -> None:
        with self._client.transaction(timeout=_TIMEOUT_S) as tx:
            for side in self._sides:
                tx.enlist(side.connection, side.branch)
                side.pay(transfer)


class SessionTransferRunner:
    """Runs transfers through SQLAlchemy sessions.

    Plain transfers use SQLAlchemy's two-phase Session. Coordinated transfers use raftcoord's Session.
    """

    def __init__(self, client: Client, drivers: Sequence[Driver], urls: Sequence[str]) -> None:
        from sqlalchemy import create_engine, make_url, orm

        from raftcoord.integrations.sqlalchemy import Session, attach

        def engine(driver: Driver, url: str) -> Any:
            return create_engine(make_url(url).set(drivername=f"{url.partition(':')[0]}+{driver.sqlalchemy[0]}"))

        self._plain = orm.sessionmaker(twophase=True), list(map(engine, drivers, urls))
        sessions = orm.sessionmaker(class_=Session, client=client, timeout=_TIMEOUT_S)
        self._coordinated = sessions, list(map(attach, map(engine, drivers, urls), BRANCHES))

    async def plain(self, transfer: Transfer) -> None:
        self._run_transfer(*self._plain, transfer)

    async def coordinated(self, transfer: Transfer) -> None:
        self._run_transfer(*self._coordinated, transfer)

    def _run_transfer(self, sessions: Any, engines: list[Any], transfer: Transfer) -> None:
        with sessions.begin() as session:
            for branch, engine in zip(BRANCHES, engines, strict=True):
                connection = session.connection(bind_arguments={"bind": engine})
                for statement in transfer.statements(branch):
                    connection.exec_driver_sql(*statement)


class AsyncTransferRunner:
    """Runs transfers through two connections from the same asynchronous driver."""

    def __init__(self, client: AsyncClient, driver: Driver, connections: Sequence[Any]) -> None:
        self._client, self._sql = client, _native_tpc_sql(driver)
        self._sides = list(zip(BRANCHES, connections, strict=True))
        self._is_asyncpg = driver.name == "asyncpg"

    async def _execute(self, connection: Any, sql: str, values: tuple[Any, ...] = ()) -> None:
        if self._is_asyncpg:
            await connection.execute(_ASYNCPG_SQL.get(sql, sql), *values)
            return
        async with connection.cursor() as cursor:
            await (cursor.execute(sql, values) if values else cursor.execute(sql, **self._sql.options))

    async def plain(self, transfer: Transfer) -> None:
        for branch, connection in self._sides:
            for sql in ("BEGIN",) if self._is_asyncpg else self._sql.begin:
                await self._execute(connection, sql.format(transfer.txid))
            for statement in transfer.statements(branch):
                await self._execute(connection, *statement)
        for _, connection in self._sides:
            for sql in self._sql.prepare:
                await self._execute(connection, sql.format(transfer.txid))
        must_switch = self._sql.outside and not self._is_asyncpg
        for _, connection in self._sides:
            if must_switch:
                await connection.set_autocommit(True)
            await self._execute(connection, self._sql.commit.format(transfer.txid))
            if must_switch:
                await connection.set_autocommit(False)

    async def coordinated(self, transfer: Transfer) -> None:
        async with self._client.transaction(timeout=_TIMEOUT_S) as tx:
            for branch, connection in self._sides:
                await tx.enlist(connection, branch)
                for statement in transfer.statements(branch):
                    await self._execute(connection, *statement)

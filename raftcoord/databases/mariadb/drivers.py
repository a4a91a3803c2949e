"""MariaDB and MySQL through PyMySQL, mysqlclient, mariadb, asyncmy and aiomysql.

XA statements are allowed at any point, so the drivers need no special handling. When autocommit is off, a query outside of a
branch starts a transaction, and ``clean`` ends it.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import secrets
from typing import Any, Final, Self

from raftcoord.databases.mariadb import DATABASE
from raftcoord.databases.patience import CONNECT_S, shut_down
from raftcoord.databases.session import AsyncDriverSession, Base, DriverSession, OverlappingSession
from raftcoord.databases.steps import ConnectionLost, Result, SqlError, Statement
from raftcoord.databases.urls import UNREADABLE, Url
from raftcoord.errors import ConfigError

_CLIENT_ERRORS: Final = range(2000, 3000)
"""Errors of the client library, not of the server (MySQL reference manual, Client Error Message Reference)."""
_QUERY: Final = 3
"""COM_QUERY of the protocol."""
_IN_TRANSACTION: Final = 1
"""SERVER_STATUS_IN_TRANS of the protocol."""
_ALONE_S: Final = 2.0
"""How long the check of ``AsyncmySession.check_alone`` may take (s)."""
_COMMITTED_ONLY: Final = "SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ"
"""For the resolver's connections. With READ UNCOMMITTED as the server's default, they would see markers of branches that are only
prepared."""
_LOST: Final = (1040, 1053, 1152, 1153, 1158, 1159, 1160, 1161, 1184, 1203, 1226, 1927, 3169, 4031)
"""The server closed the connection: too many connections, shutdown, aborted, packet errors, killed, timed out."""


def _classified(error: BaseException, code: object) -> SqlError | ConnectionLost:
    text = str(error.args[1]) if len(error.args) > 1 else str(error)
    text = text.strip().partition("\n")[0]
    if not isinstance(code, int) or code < 1000 or code in _CLIENT_ERRORS or code in _LOST:
        return ConnectionLost(f"the connection to MariaDB failed: {text or type(error).__name__}")
    return SqlError(str(code), text)


def _code(error: BaseException) -> object:
    return error.args[0] if error.args else None


class _MariaDbBase(Base):
    """For all drivers."""

    database = DATABASE
    _queried = False

    def is_autocommit(self) -> bool:
        return bool(self.connection.get_autocommit())

    def is_begun(self) -> bool:
        return bool(getattr(self.connection, "server_status", 0) & _IN_TRANSACTION)

    @abc.abstractmethod
    def _cursor(self) -> Any:
        """A cursor that returns rows as tuples."""


class _MariaDbSyncSession(_MariaDbBase, DriverSession):
    """For all synchronous drivers."""

    def is_closed(self) -> bool:
        return not self.connection.open

    def _code(self, error: Exception) -> object:
        return _code(error)

    def execute(self, statement: Statement) -> Result:
        self._queried = self._queried or statement.outside
        try:
            cursor = self._cursor()
            try:
                cursor.execute(statement.sql)
                rows = [tuple(row) for row in cursor.fetchall()] if cursor.description else []
                return Result(rows, None, len(rows) if cursor.description else cursor.rowcount)
            finally:
                cursor.close()
        except Exception as error:
            raise _classified(error, self._code(error)) from error

    def clean(self) -> None:
        if self._queried:
            self._queried = False
            self.connection.rollback()


class PyMySqlSession(_MariaDbSyncSession, OverlappingSession):
    """PyMySQL. ``send`` and ``answer`` are the two halves of its ``query``."""

    @classmethod
    def connect(cls, url: str) -> Self:
        import pymysql

        made = _connected(pymysql.connect, url, read_timeout=CONNECT_S)
        made._read_timeout = None  # the timeout was for connecting; statements may take longer
        return cls(made)

    def fileno(self) -> int:
        return int(self.connection._sock.fileno())

    def execute(self, statement: Statement) -> Result:
        if statement.reads:
            return super().execute(statement)
        self._queried = self._queried or statement.outside
        self.send(statement)
        return self.answer(statement)

    def send(self, statement: Statement) -> None:
        try:
            self.connection._execute_command(_QUERY, statement.sql)
        except Exception as error:
            raise _classified(error, self._code(error)) from error

    def answer(self, statement: Statement) -> Result:
        try:
            return Result([], None, self.connection._read_query_result())
        except Exception as error:
            raise _classified(error, self._code(error)) from error

    def _cursor(self) -> Any:
        from pymysql.cursors import Cursor

        return self.connection.cursor(Cursor)


class MySqlClientSession(_MariaDbSyncSession):
    """mysqlclient (MySQLdb)."""

    @classmethod
    def connect(cls, url: str) -> Self:
        import MySQLdb

        return cls(_connected(MySQLdb.connect, url))

    def _cursor(self) -> Any:
        from MySQLdb.cursors import Cursor

        return self.connection.cursor(Cursor)


class MariaDbSession(_MariaDbSyncSession):
    """MariaDB Connector/Python."""

    @classmethod
    def connect(cls, url: str) -> Self:
        import mariadb

        return cls(_connected(mariadb.connect, url))

    def is_autocommit(self) -> bool:
        return bool(self.connection.autocommit)

    def is_closed(self) -> bool:
        try:
            return not self.connection.open  # sends a ping to the server
        except Exception:
            return True

    def fileno(self) -> int:
        return int(self.connection._get_socket())

    def close(self) -> None:
        """End the session. For a connection of the driver's pool, close() only resets it, and it keeps a prepared branch."""
        with contextlib.suppress(Exception):
            shut_down(self.fileno())
        super().close()

    def _cursor(self) -> Any:
        return self.connection.cursor(named_tuple=False, dictionary=False)

    def _code(self, error: Exception) -> object:
        return getattr(error, "errno", None)


class _AsyncSession(_MariaDbBase, AsyncDriverSession):
    """For all asynchronous drivers."""

    def hang_up(self) -> None:
        self.connection.close()

    async def execute(self, statement: Statement) -> Result:
        self._queried = self._queried or statement.outside
        try:
            async with self._cursor() as cursor:
                await cursor.execute(statement.sql)
                rows = [tuple(row) for row in await cursor.fetchall()] if cursor.description else []
                return Result(rows, None, len(rows) if cursor.description else cursor.rowcount)
        except Exception as error:
            raise _classified(error, _code(error)) from error

    async def clean(self) -> None:
        if self._queried:
            self._queried = False
            await self.connection.rollback()

    async def close(self) -> None:
        with contextlib.suppress(Exception):
            self.connection.close()


class AsyncmySession(_AsyncSession):
    """asyncmy. It does not prevent two tasks from using one connection, and then each may get the answer for the other.

    So after the program has used the connection, a query with a random result must return that result before a protocol runs.
    """

    _is_taken_back = False
    _is_alone = False

    def taken_back(self) -> None:
        self._is_taken_back, self._is_alone = True, False

    async def check_alone(self) -> None:
        """After ``taken_back`` one check is enough, because the program does not use the connection any more."""
        if self._is_alone:
            return
        probe = secrets.token_hex(8)
        try:
            async with asyncio.timeout(_ALONE_S):
                answer = await self.execute(Statement(f"SELECT '{probe}'", reads=True))
        except TimeoutError:
            answer = None
        if answer is None or answer.rows != [(probe,)]:
            raise ConnectionLost("another task reads from this connection, so answers may belong to its statements")
        self._is_alone = self._is_taken_back

    def is_closed(self) -> bool:
        return not self.connection.connected

    def _cursor(self) -> Any:
        from asyncmy.cursors import Cursor

        return self.connection.cursor(Cursor)


class AiomysqlSession(_AsyncSession):
    def is_closed(self) -> bool:
        return bool(self.connection.closed)

    def _cursor(self) -> Any:
        from aiomysql import Cursor

        return self.connection.cursor(Cursor)


def _connected(connect: Any, url: str, **more: Any) -> Any:
    read = Url.parse(url, 3306)
    given: dict[str, Any] = {
        "connect_timeout": CONNECT_S, "autocommit": True, "init_command": _COMMITTED_ONLY, **more
    }  # fmt: skip
    if read.user:
        given["user"] = read.user
    if read.password:
        given["password"] = read.password
    if read.database:
        given["database"] = read.database
    if read.unix_socket:
        given["unix_socket"] = read.unix_socket
    else:
        given.update(host=read.host, port=read.port)
    try:
        return connect(**given)
    except (TypeError, ValueError):
        raise ConfigError(UNREADABLE) from None
    except Exception as error:
        raise _classified(error, getattr(error, "errno", _code(error))) from None

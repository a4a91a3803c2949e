"""The servers, and each story's data in them.

All stories share one server. A story's failover is therefore an imitation: its proxy refuses connections, and its data
is replaced by an earlier copy. Only ``postgresql-replica`` starts a primary and a real standby for each story.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import psycopg
import pymysql

from raftcoord.tools.database_servers import DatabaseServer
from tests.participants.redis import support as redis
from tests.support.ports import CLOSED_PORT
from tests.support.standby import primary_and_standby, query
from tests.support.until import until
lazy from tests.judges.participants.store_events.stores import Address, require_program

OPENING: Final = {"buyer": 0, "seller": 0, "seats": 1}
_SETTINGS: Final = {"max_connections": "1000"}


class Store(ABC):
    """The data of participant ``name``, in the server at ``port``. ``stack`` deletes it."""

    def __init__(self, stack: ExitStack, name: str, port: int) -> None:
        self._stack = stack
        self._name = name
        self._port = port
        self._proxy: Address | None = None

    def use_proxy(self) -> None:
        """Prepare for a failover. Call this before reading ``url``."""
        self._proxy = self._stack.enter_context(closing(Address(self._port)))

    @property
    def url(self) -> str:
        return self._make_url(self._proxy.port if self._proxy else self._port)

    def stop_replication(self) -> None:
        self._copy = self._read_all()

    def fail(self) -> None:
        self._redirect(CLOSED_PORT)

    def promote_replica(self) -> None:
        self._replace_all(self._copy)
        self._redirect(self._port)

    def _redirect(self, port: int) -> None:
        assert self._proxy is not None
        self._proxy.upstream = port
        self._proxy.break_connections()

    @abstractmethod
    def read_books(self) -> tuple[dict[str, int], list[str]]:
        """Return the amounts and the journal, from one snapshot."""

    @abstractmethod
    def _make_url(self, port: int) -> str: ...

    @abstractmethod
    def _read_all(self) -> dict[str, Any]: ...

    @abstractmethod
    def _replace_all(self, data: dict[str, Any]) -> None: ...


class _Sql(Store):
    _TABLES: Final = ("amounts", "journal", "raftcoord_branches", "raftcoord_participants")

    @abstractmethod
    def _connect(self) -> Any:
        """Return a connection to the story's tables, at REPEATABLE READ."""

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with closing(self._connect()) as connection:
            yield connection.cursor()
            connection.commit()

    def _create_tables(self, cursor: Any) -> None:
        cursor.execute("CREATE TABLE amounts (name VARCHAR(16) PRIMARY KEY, amount BIGINT NOT NULL)")
        cursor.execute("CREATE TABLE journal (id VARCHAR(16) PRIMARY KEY)")
        cursor.executemany("INSERT INTO amounts VALUES (%s, %s)", list(OPENING.items()))

    def _execute(self, sql: str) -> None:
        with self._transaction() as cursor:
            cursor.execute(sql)

    def _read_tables(self, *tables: str) -> dict[str, Any]:
        rows = {}
        with self._transaction() as cursor:
            for table in tables:
                cursor.execute(f"SELECT * FROM {table}")
                rows[table] = list(cursor.fetchall())
        return rows

    def read_books(self) -> tuple[dict[str, int], list[str]]:
        rows = self._read_tables("amounts", "journal")
        return dict(rows["amounts"]), [call for (call,) in rows["journal"]]

    def _read_all(self) -> dict[str, Any]:
        return self._read_tables(*self._TABLES)

    def _replace_all(self, data: dict[str, Any]) -> None:
        with self._transaction() as cursor:
            for table, rows in data.items():
                cursor.execute(f"DELETE FROM {table}")
                if rows:
                    cursor.executemany(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * len(rows[0]))})", rows)


class PostgreSql(_Sql):
    """Each story has a schema, which is much cheaper than a database."""

    def __init__(self, stack: ExitStack, name: str, port: int) -> None:
        super().__init__(stack, name, port)
        with self._transaction() as cursor:
            cursor.execute(f"CREATE SCHEMA {name}")
            self._create_tables(cursor)
        stack.callback(self._execute, f"DROP SCHEMA {name} CASCADE")

    def _make_url(self, port: int) -> str:
        return f"postgresql://postgres@127.0.0.1:{port}/postgres?options=-csearch_path%3D{self._name}"

    def _connect(self) -> Any:
        connection = psycopg.connect(self._make_url(self._port))
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        return connection


class PostgreSqlWithReplica(PostgreSql):
    def __init__(self, stack: ExitStack, name: str) -> None:
        self._pair = stack.enter_context(primary_and_standby(is_synchronous=False))
        super().__init__(stack, name, self._pair.primary.port)

    def stop_replication(self) -> None:
        ((position,),) = query(self._pair.primary, "SELECT pg_current_wal_flush_lsn()")
        has_arrived = f"SELECT pg_last_wal_replay_lsn() >= '{position}'"
        until(lambda: query(self._pair.standby, has_arrived) == [(True,)], "the standby's replay")
        self._pair.standby.kill()

    def fail(self) -> None:
        self._pair.primary.kill()
        super().fail()

    def promote_replica(self) -> None:
        self._pair.standby.start()
        self._pair.promote()
        self._port = self._pair.standby.port
        self._redirect(self._port)


class MariaDb(_Sql):
    def __init__(self, stack: ExitStack, name: str, port: int) -> None:
        super().__init__(stack, name, port)
        with pymysql.connect(host="127.0.0.1", port=port, user="root", ssl_disabled=True) as connection:
            connection.cursor().execute(f"CREATE DATABASE {name}")
        with self._transaction() as cursor:
            self._create_tables(cursor)
        stack.callback(self._execute, f"DROP DATABASE {name}")

    def _make_url(self, port: int) -> str:
        return f"mariadb://root@127.0.0.1:{port}/{self._name}"

    def _connect(self) -> Any:
        return pymysql.connect(host="127.0.0.1", port=self._port, user="root", database=self._name, ssl_disabled=True)


class Redis(Store):
    """Each of a story's keys contains the participant's name, followed by a colon."""

    def __init__(self, stack: ExitStack, name: str, server: redis.Server) -> None:
        super().__init__(stack, name, server.port)
        self._db = server.db
        self._db.mset({f"{name}:{row}": amount for row, amount in OPENING.items()})
        stack.callback(self._replace_all, {})

    def _make_url(self, port: int) -> str:
        return f"redis://127.0.0.1:{port}/0"

    def _list_keys(self) -> list[str]:
        return [key.decode() for key in self._db.keys(f"*{self._name}:*")]

    def read_books(self) -> tuple[dict[str, int], list[str]]:
        with self._db.pipeline() as transaction:
            transaction.mget([f"{self._name}:{row}" for row in OPENING])
            transaction.lrange(f"{self._name}:journal", 0, -1)
            amounts, journal = transaction.execute()
        return dict(zip(OPENING, map(int, amounts), strict=True)), [call.decode() for call in journal]

    def _read_all(self) -> dict[str, Any]:
        keys = self._list_keys()
        with self._db.pipeline() as transaction:
            for key in keys:
                transaction.dump(key)
            return {key: dump for key, dump in zip(keys, transaction.execute(), strict=True) if dump}

    def _replace_all(self, data: dict[str, Any]) -> None:
        with self._db.pipeline() as transaction:
            transaction.delete(*self._list_keys())
            for key, dump in data.items():
                transaction.restore(key, 0, dump)
            transaction.execute()


KINDS: Final = ("postgresql", "mariadb", "redis", "postgresql-replica")


def start_server(kind: str, stack: ExitStack, directory: Path) -> Callable[[ExitStack, str], Store]:
    """Start a server of one of the KINDS, and return the function that creates a story's store in it."""
    if kind == "postgresql-replica":
        return PostgreSqlWithReplica
    if kind == "redis":
        require_program("redis-server")
        return partial(Redis, server=stack.enter_context(redis.running(directory)))
    server = DatabaseServer(kind, settings=_SETTINGS)
    stack.callback(server.stop)
    server.start()
    return partial(PostgreSql if kind == "postgresql" else MariaDb, port=server.port)

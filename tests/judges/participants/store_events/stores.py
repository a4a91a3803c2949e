"""The stores. To add one, write a class that reads and replaces its data, and list it in STORES."""

import itertools
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, ClassVar, Final, NamedTuple

import psycopg
import pymysql

from raftcoord import testing
from raftcoord.databases.database import ServerNotInstalled
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.tools.drills.traffic.site import find_nginx
from tests.databases.pooler import Pooler
from tests.databases.proxy import Proxy
from tests.judges.participants.store_events import stock
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis
from tests.support.paths import ROOT
from tests.support.until import until

Data = Mapping[str, Any]
"""Everything in a store, keyed by table, collection or key."""

WAYS: Final = ("reconnect", "proxy", "restart")
"""How an instance meets an event: its connections break, they stay open, or the instance restarts."""
SQL_TABLES: Final = (
    "CREATE TABLE stock (free BIGINT NOT NULL, taken BIGINT NOT NULL)",
    "CREATE TABLE journal (entry VARCHAR(32) NOT NULL)",
    f"INSERT INTO stock VALUES ({stock.OPENING}, 0)",
)

_NGINX_CONFIG: Final = """
daemon off; master_process off; pid nginx.pid; error_log nginx.log;
events {}
http {
    access_log off;
    client_body_temp_path body; proxy_temp_path proxy;
    fastcgi_temp_path fastcgi; uwsgi_temp_path uwsgi; scgi_temp_path scgi;
    server { listen 127.0.0.1:%d; location / { proxy_pass http://127.0.0.1:%d; } }
}
"""


class Amounts(NamedTuple):
    free: int
    taken: int


class Address(Proxy):
    """The address that a participant has for its server. ``upstream`` is the port for new connections."""

    def break_connections(self) -> None:
        while self._sockets:
            with closing(self._sockets.pop()) as each, suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while self._listening.fileno() != -1:
            super()._accept()  # it returns if the server is down

    def _forward(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        super()._forward(source, sink, is_request)
        with suppress(OSError):  # pass a reset on, or the session of a killed instance would keep its locks
            sink.shutdown(socket.SHUT_RDWR)


def require_program(name: str) -> None:
    if not shutil.which(name):
        raise ServerNotInstalled(f"{name} is missing. RAFTCOORD_INSTALL_SERVERS=1 scripts/test installs it", name)


class Store(ABC):
    """A server with durable settings, which holds one installation at a time. ``stack`` stops it."""

    ways: ClassVar[Sequence[str]] = WAYS
    why_never_lossy: ClassVar = ""
    url: str
    """The participant's URL."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self._directory = Path(stack.enter_context(TemporaryDirectory()))
        self._names = (f"shop{number}" for number in itertools.count())

    @abstractmethod
    def install(self) -> None:
        """Begin a new installation, with the opening stock and none of raftcoord's rows. This may change ``url``."""

    @abstractmethod
    def read(self) -> Data: ...

    @abstractmethod
    def write(self, data: Data) -> None:
        """Replace all data in one step. The participant's connections stay open."""

    @abstractmethod
    def read_amounts(self) -> Amounts: ...

    def break_connections(self) -> None:
        raise NotImplementedError

    def write_and_disconnect(self, data: Data) -> None:
        self.write(data)
        self.break_connections()

    def set_lossy(self, *, is_lossy: bool) -> None:
        """Change a setting of the running server, with which a crash loses acknowledged writes."""
        raise NotImplementedError

    def select_users_data(self, data: Data) -> Data:
        return {name: rows for name, rows in data.items() if not name.startswith("raftcoord")}

    def make_payload(self, number: int, amount: int) -> dict[str, Any]:
        return {"number": number, "amount": amount}

    def make_command(self, name: str) -> list[str]:
        """Return the command that runs an instance of participant ``name``."""
        return [sys.executable, "-m", stock.__name__, self.url, name, "1"]

    def make_other_installation(self, name: str) -> Data:
        """Return the data of a participant with the same name, after one order in another cluster."""
        self.install()
        with testing.cluster() as cluster:
            cluster.serve(self.url if self.url.startswith("http") else lambda: stock.make_stock(self.url, name), name)
            assert cluster.client().submit({name: self.make_payload(0, 7)}, wait="completed")
        return self.read()


class _BehindAddress(Store):
    _address: Address

    def _listen(self, port: int) -> None:
        self._address = self._stack.enter_context(closing(Address(port)))

    def break_connections(self) -> None:
        self._address.break_connections()


class _Sql(Store):
    _tables_sql: ClassVar[str]
    _placeholder: ClassVar = "%s"

    @abstractmethod
    def _connect(self) -> Any: ...

    @contextmanager
    def _transaction(self) -> Iterator[Any]:
        with closing(self._connect()) as connection:
            yield connection.cursor()
            connection.commit()

    def _query(self, *statements: str) -> list[tuple[Any, ...]]:
        """Run the statements, and return the rows of the last one."""
        with self._transaction() as cursor:
            for sql in statements:
                cursor.execute(sql)
            return list(cursor.fetchall()) if cursor.description else []

    def read(self) -> Data:
        return {table: self._query(f"SELECT * FROM {table}") for (table,) in self._query(self._tables_sql)}

    def write(self, data: Data) -> None:
        tables = self._query(self._tables_sql)
        with self._transaction() as cursor:
            for (table,) in tables:
                cursor.execute(f"DELETE FROM {table}")
                for row in data.get(table, ()):
                    cursor.execute(f"INSERT INTO {table} VALUES ({', '.join([self._placeholder] * len(row))})", row)

    def read_amounts(self) -> Amounts:
        return Amounts(*self._query("SELECT free, taken FROM stock")[0])


class _SqliteFile(_Sql):
    _tables_sql = "SELECT name FROM sqlite_schema WHERE type = 'table'"
    _placeholder = "?"
    _path: Path

    def _connect(self) -> Any:
        return sqlite3.connect(self._path, timeout=30)

    def _replace_file(self, data: Data) -> None:
        """Replace the file with another, as a restore with ``mv`` does."""
        path = self._path
        self._path = path.with_suffix(".new")
        with closing(sqlite3.connect(path)) as old, closing(self._connect()) as new:
            old.backup(new)
        _Sql.write(self, data)
        for suffix in ("-wal", "-shm"):
            Path(f"{path}{suffix}").unlink(missing_ok=True)
        self._path = self._path.replace(path)


class Sqlite(_SqliteFile):
    """It has no connection that could break. Instead, its file is replaced while the instance has the old one open."""

    why_never_lossy = "durability is a setting of each connection, and the participant sets it"

    def install(self) -> None:
        self._path = self._directory / f"{next(self._names)}.db"
        self.url = f"sqlite:///{self._path}"
        self._query(*SQL_TABLES)

    def write_and_disconnect(self, data: Data) -> None:
        self._replace_file(data)


class _SqlServer(_Sql, _BehindAddress):
    _kind: ClassVar[str]

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        self._server = DatabaseServer(self._kind)
        stack.callback(self._server.stop)
        self._server.start()
        self._listen(self._server.port)

    def install(self) -> None:
        self._database = next(self._names)
        direct = self._server.create_database(self._database)
        self.url = direct.replace(f":{self._server.port}/", f":{self._address.port}/")
        self._query(*SQL_TABLES)


class PostgreSql(_SqlServer):
    _kind = "postgresql"
    _tables_sql = "SELECT tablename FROM pg_tables WHERE schemaname = 'public'"

    def _connect(self) -> Any:
        return psycopg.connect(self._server.url(self._database))

    def set_lossy(self, *, is_lossy: bool) -> None:
        value = "off" if is_lossy else "on"
        with psycopg.connect(self._server.url(), autocommit=True) as connection:
            connection.execute(f"ALTER SYSTEM SET full_page_writes = {value}")  # the command line fixes fsync
            connection.execute("SELECT pg_reload_conf()")
        until(lambda: self._query("SHOW full_page_writes") == [(value,)], "the new setting")


class _ReloadedPooler(Pooler):
    def point_at(self, database: str, port: int) -> None:
        """Lead the name ``shop`` to ``database``. The clients' connections stay open."""
        path = self.log.with_suffix(".ini")
        _, header, settings = path.read_text().partition("[pgbouncer]")
        path.write_text(f"[databases]\nshop = host=127.0.0.1 port={port} dbname={database}\n{header}{settings}")
        self._process.send_signal(signal.SIGHUP)

        def has_arrived() -> bool:
            with psycopg.connect(self.url("shop")) as connection:
                return connection.execute("SELECT current_database()").fetchone() == (database,)

        until(has_arrived, "PgBouncer's reload")


class PostgreSqlBehindPgBouncer(PostgreSql):
    """Each change of the data is a new database, to which a reload of PgBouncer leads the open connections."""

    ways = ("proxy",)

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        self._pooler = stack.enter_context(closing(_ReloadedPooler(self._server)))
        until(self._pooler.is_ready, "PgBouncer's start")

    def install(self) -> None:
        super().install()
        self._reload()

    def write(self, data: Data) -> None:
        super().install()
        stock.make_stock(self.url, "any").close()  # creates raftcoord's tables
        super().write(data)
        self._reload()

    def _reload(self) -> None:
        self._pooler.point_at(self._database, self._server.port)
        self.url = self._pooler.url("shop")


class MariaDb(_SqlServer):
    _kind = "mariadb"
    _tables_sql = "SHOW TABLES"

    def _connect(self) -> Any:
        return pymysql.connect(host="127.0.0.1", port=self._server.port, user="root", database=self._database)

    def set_lossy(self, *, is_lossy: bool) -> None:
        self._query(f"SET GLOBAL innodb_flush_log_at_trx_commit = {2 if is_lossy else 1}")


class MySql(MariaDb):
    _kind = "mysql"


class Redis(_BehindAddress):
    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        require_program("redis-server")
        # Without compression, the judge can search the dumps for a txid.
        server = stack.enter_context(redis.running(self._directory, "--rdbcompression", "no"))
        self._db = server.db
        self._listen(server.port)
        self.url = f"redis://127.0.0.1:{self._address.port}/0"

    def install(self) -> None:
        self._db.flushall()
        self._db.hset("stock", mapping={"free": stock.OPENING, "taken": 0})

    def read(self) -> Data:
        return {key.decode(): self._db.dump(key) for key in self._db.keys()}  # noqa: SIM118 - this is a command

    def write(self, data: Data) -> None:
        with self._db.pipeline() as transaction:
            transaction.flushall()
            for key, dump in data.items():
                transaction.restore(key, 0, dump)
            transaction.execute()

    def read_amounts(self) -> Amounts:
        return Amounts(*map(int, self._db.hmget("stock", "free", "taken")))

    def set_lossy(self, *, is_lossy: bool) -> None:
        self._db.config_set("appendfsync", "everysec" if is_lossy else "always")


class MongoDb(_BehindAddress):
    why_never_lossy = "durability is an option of each commit, and the participant sets it"

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        require_program("mongod")
        server = stack.enter_context(mongodb.running(self._directory))
        self._client = server.db.client
        self._listen(server.port)

    def install(self) -> None:
        self._db = self._client[next(self._names)]
        self.url = f"mongodb://127.0.0.1:{self._address.port}/{self._db.name}?directConnection=true"
        self._db.stock.insert_one({"free": stock.OPENING, "taken": 0})
        self._db.create_collection("journal")

    def read(self) -> Data:
        return {name: list(self._db[name].find()) for name in self._db.list_collection_names()}

    def write(self, data: Data) -> None:
        names = self._db.list_collection_names()

        def replace(session: Any) -> None:
            for name in names:
                self._db[name].delete_many({}, session=session)
                if data.get(name):
                    self._db[name].insert_many(data[name], session=session)

        with self._client.start_session() as session:
            session.with_transaction(replace)

    def read_amounts(self) -> Amounts:
        found = self._db.stock.find_one()
        return Amounts(found["free"], found["taken"])


class Http(_SqliteFile):
    """The stock service of docs/examples/shop.py."""

    why_never_lossy = "the protocol obliges the service to store a vote durably, and has no settings"

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        (self._port,) = find_free_ports(1)
        self.url = f"http://127.0.0.1:{self._port}/tcc"
        self._service = stack.enter_context(ExitStack())

    def _start_service(self) -> None:
        command = [sys.executable, str(ROOT / "docs/examples/shop.py"), "stock", str(self._port), str(self._path)]
        process = self._service.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
        self._service.callback(process.kill)
        until(lambda: socket.create_connection(("127.0.0.1", self._port)), "the service's start").close()

    def install(self) -> None:
        self._service.close()
        self._path = self._directory / f"{next(self._names)}.db"
        self._start_service()

    def write_and_disconnect(self, data: Data) -> None:
        self._service.close()
        self._replace_file(data)
        self._start_service()

    def read_amounts(self) -> Amounts:
        return Amounts(*self._query("SELECT free, taken FROM amounts")[0])

    def select_users_data(self, data: Data) -> Data:
        return {name: data[name] for name in ("orders", "amounts")}

    def make_payload(self, number: int, amount: int) -> dict[str, Any]:
        return {"name": "tea", "amount": amount}

    def make_command(self, name: str) -> list[str]:
        return [str(Path(sys.executable).with_name("raftcoord")), "participant", "http", name, "--url", self.url]


class HttpBehindNginx(Http):
    """Each change of the data restarts the service, while nginx keeps the participant's connections."""

    ways = ("proxy",)

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        if (program := find_nginx()) is None:
            raise ServerNotInstalled("nginx is missing (apt-get install nginx)", "nginx")
        (port,) = find_free_ports(1)
        settings = self._directory / "nginx.conf"
        settings.write_text(_NGINX_CONFIG % (port, self._port))
        nginx = stack.enter_context(subprocess.Popen([program, "-p", self._directory, "-c", settings]))
        stack.callback(nginx.kill)
        until(lambda: socket.create_connection(("127.0.0.1", port)), "nginx's start").close()
        self.url = f"http://127.0.0.1:{port}/tcc"

    def write(self, data: Data) -> None:
        self.write_and_disconnect(data)


STORES: Final[dict[str, type[Store]]] = {
    "sqlite": Sqlite,
    "postgresql": PostgreSql,
    "mariadb": MariaDb,
    "mysql": MySql,
    "redis": Redis,
    "mongodb": MongoDb,
    "http": Http,
    "pgbouncer": PostgreSqlBehindPgBouncer,
    "nginx": HttpBehindNginx,
}

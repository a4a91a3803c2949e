"""The servers of the table. Each has its own machine, so that its kernel settings affect no other server.

PostgreSQL keeps its default time limits. PgBouncer has the manual's keepalive settings. So do MariaDB and MySQL,
where raftcoord sets no limit on an idle participant's session.
"""

import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, NamedTuple

from raftcoord.tools.database_servers import DatabaseServer, find_missing_servers
from tests.judges.networks.silence.kinds import DATABASES, KINDS, query
from tests.outbox import brokers
from tests.participants.mongodb import support as mongodb
from tests.support.paths import ROOT
from tests.support.until import until

MARIADB_KEEPALIVE = {"tcp-keepalive-time": "15", "tcp-keepalive-interval": "5", "tcp-keepalive-probes": "3"}
KERNEL_SETTINGS = {"mysql-tls": {"tcp_keepalive_time": 15, "tcp_keepalive_intvl": 5, "tcp_keepalive_probes": 3}}
PGBOUNCER = """\
[databases]
* = host=127.0.0.1 port={port} user=postgres
[pgbouncer]
listen_addr = 127.0.0.1
unix_socket_dir =
auth_type = any
pool_mode = transaction
tcp_keepalive = 1
tcp_keepidle = 15
tcp_keepintvl = 5
tcp_keepcnt = 3
tcp_user_timeout = 30000
"""
SELF_SIGNED = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -keyout server.key -out server.crt"


class Server(NamedTuple):
    url: str
    """The URL on its own machine. For an SQL server, ``{}`` stands for the database."""
    keys: Callable[[], list[str]] = list
    """Returns the keys of the messages that it has received."""


class RemoteRedis(brokers.Redis):
    arguments = ("--protected-mode", "no")


def list_missing() -> list[str]:
    programs = [name for name in ("pgbouncer", "mongod", "openssl") if not shutil.which(name)]
    others = [kind.missing() for kind in (brokers.Redis, brokers.Nats, brokers.RabbitMq)]
    return [*find_missing_servers(variants=True), *programs, *filter(None, others)]


@contextmanager
def process(*command: str, **options: Any) -> Iterator[None]:
    with subprocess.Popen(command, stderr=subprocess.DEVNULL, **options) as started:
        try:
            yield
        finally:
            started.kill()


@contextmanager
def sql(kind: str, _: Path, options: str = "", is_pooled: bool = False, **settings: str) -> Iterator[Server]:
    with ExitStack() as stack:
        server = DatabaseServer(kind, settings=settings)
        stack.callback(server.stop)
        data, user, url = server.directory / "data", server.recipe.user, server.url("{}") + options
        if kind == "postgresql":
            (data / "pg_hba.conf").write_text("host all all samenet trust\n")
        if "ssl" in settings:
            subprocess.run(SELF_SIGNED.split(), cwd=data, user=user, check=True, capture_output=True)
        server.start()
        if kind != "postgresql":
            query(server.url(), "CREATE USER root@'10.71.0.%'", "GRANT ALL ON *.* TO root@'10.71.0.%'")
        rows = ", ".join(f"('{each.__name__}', 0, 0)" for each in KINDS)
        table = "CREATE TABLE stock (kind varchar(40) PRIMARY KEY, reserved int, sold int)"
        for name in DATABASES:
            query(server.create_database(name), table, f"INSERT INTO stock VALUES {rows}")
        if is_pooled:
            (data / "pgbouncer.ini").write_text(PGBOUNCER.format(port=server.port))
            stack.enter_context(process("pgbouncer", "pgbouncer.ini", cwd=data, user=user))
            url = url.replace(str(server.port), "6432")
            until(lambda: query(url.format("postgres"), "SELECT 1"), "PgBouncer responds")
        yield Server(url)


@contextmanager
def broker(kind: type[brokers.Broker], directory: Path) -> Iterator[Server]:
    if kind is brokers.RabbitMq:
        (directory / "none.conf").write_text("loopback_users = none\n")
    with brokers.running(kind, directory, topic=directory.name) as running:
        yield Server(running.url, lambda: [each.key for each in running.messages()])


@contextmanager
def mongod(directory: Path) -> Iterator[Server]:
    with mongodb.running(directory) as running:
        running.db.stock.insert_one({"reserved": 0, "sold": 0})
        yield Server(f"{running.url}&directConnection=true")


@contextmanager
def http_service(directory: Path) -> Iterator[Server]:
    with process(sys.executable, str(ROOT / "docs/examples/shop.py"), "stock", "8081", "stock.db", cwd=directory):
        yield Server("http://127.0.0.1:8081/tcc")


@contextmanager
def webhook(_: Path) -> Iterator[Server]:
    keys = []

    class Receiver(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            keys.append(self.headers["Raftcoord-Key"])
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

    with ThreadingHTTPServer(("127.0.0.1", 8080), Receiver) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield Server("http://127.0.0.1:8080/", keys.copy)
        finally:
            server.shutdown()


SERVERS: dict[str, Callable[[Path], AbstractContextManager[Server]]] = {
    "postgresql": partial(sql, "postgresql", max_connections="100"),
    "postgresql-tls": partial(sql, "postgresql", options="?sslmode=require", ssl="on"),
    "pgbouncer": partial(sql, "postgresql", is_pooled=True),
    "mariadb": partial(sql, "mariadb", **MARIADB_KEEPALIVE),
    "mysql-tls": partial(sql, "mysql", options="?ssl=true"),
    "redis": partial(broker, RemoteRedis),
    "mongodb": mongod,
    "http": http_service,
    "webhook": webhook,
    "redis-stream": partial(broker, RemoteRedis),
    "nats": partial(broker, brokers.Nats),
    "rabbitmq": partial(broker, brokers.RabbitMq),
}
"""Keyed by host name."""

"""Three hosts for the tutorial's shop. Each is a directory with its own loopback address."""

import datetime
import json
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, chdir, closing, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock
from urllib.parse import urlsplit

import psycopg
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from raftcoord import Client, TxId
from raftcoord.errors import ConfigError
from raftcoord.processes.local_process import LocalProcess
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer
from tests.judges.operations.buyers import Buyers, is_healthy
from tests.support.paths import ROOT
from tests.support.shell import Ended, raftcoord
from tests.support.until import until

HOSTS = ("host1", "host2", "host3")
SHOP = ROOT / "docs/examples/django_shop"
STOCK = 1_000_000
WITH_URL = "RAFTCOORD_URL=raftcoord://host1,host2,host3 RAFTCOORD_CREDENTIALS=~/client.shop.pem"


class Started(NamedTuple):
    host: str
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        """Wait for the command to exit."""
        self.process.wait(120)
        return self.log.read_text()

    def succeed(self) -> str:
        output = self.output()
        assert self.process.returncode == 0, output
        return output

    def token(self) -> str:
        """Return the token of an invitation, or "" if the command has ended without one."""
        pattern = re.compile(r"rcjoin1\w+(?=\n)")
        until(lambda: self.process.poll() is not None or pattern.search(self.log.read_text()), "it prints a token")
        return "".join(pattern.findall(self.log.read_text()))


class Hosts:
    def __init__(self, root: Path, server: DatabaseServer) -> None:
        self.root, self.server = root, server
        network = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}"
        self.addresses = {host: f"{network}.{host[-1]}" for host in HOSTS}
        self.started: list[Started] = []
        self.orders: list[int] = []
        [port] = find_free_ports(1)
        self.variables = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "COLUMNS": "1000",
            "PGHOST": "127.0.0.1",
            "PGPORT": str(urlsplit(server.url()).port),
            "PGUSER": "postgres",
            "PROVIDER_URL": f"http://127.0.0.1:{port}",
        }
        for host in (*HOSTS, "provider"):
            self.deploy(host)
        self._provider = self.start("provider", f"python mock_provider.py {port} 0")

    def app(self, host: str) -> Path:
        return self.root / host / "app"

    def deploy(self, host: str) -> None:
        """Replace the application's folder."""
        shutil.rmtree(self.app(host), ignore_errors=True)
        shutil.copytree(SHOP, self.app(host))

    def start(self, host: str, line: str, directory: Path | None = None) -> Started:
        """Start a shell command, by default in the application's folder."""
        line = re.sub(r"(?<![\w.]/)host\d", lambda found: self.addresses[found[0]], line)
        log = self.root / f"{len(self.started)}.log"
        environment = os.environ | self.variables | {"HOME": str(self.root / host)}
        with log.open("w") as file:
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            process = subprocess.Popen(
                ["bash", "-ec", line], cwd=directory or self.app(host), env=environment, process_group=0, **streams
            )
        self.started.append(Started(host, process, log))
        return self.started[-1]

    def call(self, directory: Path, words: str) -> Ended:
        """Call ``raftcoord`` inside this process, which is faster."""
        with chdir(directory), mock.patch.dict(os.environ, self.variables):
            return raftcoord(*words.split())

    def serve(self, host: str, line: str = "gunicorn shop.wsgi") -> tuple[Started, Path]:
        """Start a web server. Returns it and its socket."""
        socket = self.server.directory / f"web{len(self.started)}"
        web = self.start(host, f"{line} -b unix:{socket} --threads 2 --log-level warning")
        until(lambda: is_healthy(socket), "the web server responds")
        return web, socket

    def start_local_node(self) -> Started:
        """Start the application on host1 without a cluster URL, and make it contact the cluster."""
        code = "from raftcoord.django import client; client().cluster_id(timeout=15)"
        return self.start("host1", f"python manage.py shell -c '{code}'")

    def join(self, host: str, inviter: Started) -> str:
        """Use an invitation, and run the node in ~/node. Returns the output of both commands."""
        if not (token := inviter.token()):
            return inviter.output()
        line = f"raftcoord node join {token} --address {host} --directory ~/node -d"
        return self.start(host, line).succeed() + inviter.succeed()

    def grow(self) -> None:
        """Add two nodes, and leave the first one in the application's folder."""
        for host in HOSTS[1:]:
            inviter = self.start("host1", "raftcoord node invite --address host1 -c raftcoord-data")
            assert "voting member" in self.join(host, inviter)
        self.start("host1", "raftcoord certs issue client:shop -c raftcoord-data").succeed()
        self.install_client(self.directory("host1"))

    def install_client(self, admin: Path) -> None:
        for host in HOSTS:
            shutil.copy(admin / "certs/client.shop.pem", self.root / host)

    def directory(self, host: str) -> Path:
        """Return the directory of the host's node after ``grow``."""
        joined = self.root / host / "node"
        return joined if host != "host1" or joined.exists() else self.app(host) / "raftcoord-data"

    def power_off(self, *hosts: str) -> None:
        for each in self.started:
            if each.host in hosts and each.process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(each.process.pid, signal.SIGKILL)
                each.process.wait()
        for host in hosts:
            for path in (self.root / host).rglob("*.pid"):
                LocalProcess(path.stem, [], path.with_suffix(".log"), path).kill()

    def client(self, credentials: Path | None = None) -> Client:
        addresses = [f"{address}:7501" for address in self.addresses.values()]
        return Client.from_addresses(addresses, credentials=credentials or self.root / "host2/client.shop.pem")

    def is_whole(self) -> bool:
        """Return whether each host has a voter with the same leader, and there is no other member."""
        with suppress(ConfigError), self.client() as client:
            nodes = [each for each in client.admin.nodes().values() if isinstance(each, dict) and each["leader"]]
            votes = [[member["voter"] for member in each["members"]] for each in nodes]
            return votes == [[True] * 3] * 3 and len({each["leader"] for each in nodes}) == 1
        return False

    def buy(self) -> None:
        """Place orders at a new web server, check the books, and stop that server."""
        web, socket = self.serve("host2", f"{WITH_URL} gunicorn shop.wsgi")
        with closing(Buyers(socket, 1)) as buyers:
            buyers.wait_for(3)
            self.orders += buyers.finish()
        self.check_books()
        web.process.terminate()
        web.output()

    def commits(self) -> set[TxId]:
        """Return the committed transactions in the ledger."""
        with self.client() as client:
            found, before = set[TxId](), None
            while rows := client.admin.transactions("committed", limit=1000, before=before):
                found |= {row["txid"] for row in rows}
                before = rows[-1]["txid"]
            return found

    def column(self, database: str, query: str) -> list[Any]:
        with psycopg.connect(self.server.url(database)) as connection:
            return [row[0] for row in connection.execute(query)]

    def check_books(self) -> None:
        """Assert that exactly the acknowledged orders have a row, item, charge and mail. A worker must be running."""

        def provided(action: str, field: str) -> list[Any]:
            rows = map(json.loads, self._provider.log.read_text().splitlines())
            return sorted(row[field] for row in rows if row["action"] == action)

        orders = sorted(self.orders)
        until(lambda: not self.column("orders", "SELECT gid FROM pg_prepared_xacts"), "nothing is prepared")
        assert self.column("orders", "SELECT id FROM shop_order ORDER BY id") == orders
        assert self.column("stock", "SELECT amount FROM shop_item") == [STOCK - len(orders)]
        kept = self.column("orders", "SELECT charge FROM shop_order")
        until(lambda: provided("charge", "id") == sorted(kept + provided("refund", "charge")), "the charges match")
        until(lambda: provided("mail", "order") == orders, "every order has one mail", 120)


@contextmanager
def with_shop(root: Path, **variables: str) -> Iterator[Hosts]:
    """Yield the hosts, with the shop's tables in a new PostgreSQL server."""
    with ExitStack() as stack:
        server = DatabaseServer("postgresql")
        stack.callback(server.stop)
        server.start()
        for name in ("orders", "stock"):
            server.create_database(name)
        hosts = Hosts(root, server)
        stack.callback(hosts.power_off, *HOSTS, "provider")
        hosts.variables |= variables
        hosts.start("host1", "python manage.py migrate; python manage.py migrate --database stock").succeed()
        hosts.column("stock", f"INSERT INTO shop_item (name, amount) VALUES ('tea', {STOCK}) RETURNING name")
        yield hosts


def age(path: Path, certs: Path, days_left: float, *, index: int = 0) -> None:
    """Sign a certificate in ``path`` again with another expiry. ``certs`` has the authority, whose ``index`` is 1."""
    key: Any = serialization.load_pem_private_key((certs / "authority.pem").read_bytes(), None)
    old = x509.load_pem_x509_certificates(path.read_bytes())[index]
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days_left)
    start = end - datetime.timedelta(days=366)
    new = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), old.serial_number)
    for each in old.extensions:
        new = new.add_extension(each.value, each.critical)
    signed = new.not_valid_before(start).not_valid_after(end).sign(key, hashes.SHA256())
    pem = serialization.Encoding.PEM
    path.write_bytes(path.read_bytes().replace(old.public_bytes(pem), signed.public_bytes(pem)))
    listed = certs / "issued"
    listed.write_text(re.sub(rf"\d+ (?={old.serial_number:040X})", f"{end.timestamp():.0f} ", listed.read_text()))

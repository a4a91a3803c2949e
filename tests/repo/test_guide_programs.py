"""The programs in the guides print what the guides promise."""

import io
import re
import secrets
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import psycopg
import pytest
from click.testing import CliRunner

from raftcoord import Client, Participant, testing
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord_cli.main import main
from tests.support.pages import block, source


class Project:
    """Runs a guide's programs in this process. A test cluster replaces the local node, which is slow to start."""

    def __init__(self, stack: ExitStack, patch: pytest.MonkeyPatch) -> None:
        self.stack, self.patch = stack, patch

    def start(self, *sqlite_names: str, **urls: str) -> None:
        """Start a cluster with these databases."""
        for name in sqlite_names:
            Path(f"{name}.db").touch()
            urls[name] = f"sqlite:///{Path.cwd() / name}.db"
        cluster = self.stack.enter_context(testing.cluster(urls))
        assert cluster.config.path is not None
        Path("raftcoord-data").symlink_to(cluster.config.path.parent)
        self.patch.setenv("RAFTCOORD_URL", f"raftcoord://{cluster.addresses[0]}")  # as on the recommended cluster

        def local(directory: str, resources: object = None, **options: str) -> Client:
            client = cluster.client(**options)
            assert client._settings.home is not None
            client._settings.home.open()  # like Client.local
            return client

        def serve(made: Participant, name: str, config: object = None) -> None:
            cluster.serve(lambda: made, name)

        self.patch.setattr(Client, "local", local)
        self.patch.setattr("raftcoord.participants.serve.serve", serve)

    def run(self, code: str, name: str = "guide_program") -> str:
        """Run ``code`` as the module ``name``, and return its output."""
        module = ModuleType(name)
        self.patch.setitem(sys.modules, name, module)
        try:
            with redirect_stdout(io.StringIO()) as output:
                exec(code, vars(module))
        finally:
            for value in vars(module).values():
                if isinstance(value, sqlite3.Connection):
                    self.stack.callback(value.close)
        return output.getvalue()


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        yield Project(stack, monkeypatch)


def run_command(arguments: str) -> None:
    result = CliRunner().invoke(main, f"{arguments} -c raftcoord-data")
    assert result.exit_code == 0, result.output


def test_participants_guide_books_seat_once(project: Project) -> None:
    project.start()
    for name in "seats", "run_seats":
        project.run(source(f"{name}.py"), name)
    assert [project.run(source("book.py")) for _ in range(2)] == ["booked\n", "seat A1 is taken\n"]
    call = block("python call").replace("A1", "A2")
    assert [project.run(f"import raftcoord\n{call}") for _ in range(2)] == ["booked\n", "seat A2 is taken\n"]


def test_saga_guide_books_flight_once(project: Project) -> None:
    project.start()
    for name in "airline", "trip":
        project.run(source(f"{name}.py"), name)
    for name in "trips", "flights":
        project.patch.setattr(sys, "argv", ["run_step.py", name])
        project.run(source("run_step.py"))
    saga = block("python book a trip")
    assert [project.run(saga) for _ in range(2)] == ["COMMITTED \n", "ABORTED flight LH400 is full\n"]


MODEL = """
from sqlalchemy import Column, Integer, Text
from sqlalchemy.orm import declarative_base, relationship

Base = declarative_base()

class User(Base):
    __tablename__ = "users"
    id, name = Column(Integer, primary_key=True), Column(Text)
    addresses = relationship("Address", primaryjoin="User.id == foreign(Address.user_id)")

class Address(Base):
    __tablename__ = "addresses"
    id, user_id, email_address = Column(Integer, primary_key=True), Column(Integer), Column(Text)
"""


def test_sqlalchemy_guide_commits_with_only_a_cluster_url(project: Project) -> None:
    tables = {"billing": "users (id INTEGER PRIMARY KEY, name)"}
    tables["orders"] = "addresses (id INTEGER PRIMARY KEY, user_id, email_address)"
    for name, table in tables.items():
        with closing(sqlite3.connect(f"{name}.db")) as database:
            database.execute(f"CREATE TABLE {table}")
        project.patch.setenv(f"{name.upper()}_URL", f"sqlite:///{Path.cwd() / name}.db")
    project.start(*tables)
    project.run(MODEL, "model")
    code = block("python", "import os\n\nfrom model import")
    assert "committed=True" in project.run(code + "client.close(), billing.dispose(), orders.dispose()")


def test_locks_guide_ships_once(project: Project) -> None:
    project.start("orders")
    plain = source("ship.py")
    run_command("lock init orders")
    fenced = plain.partition("with client,")[0] + block("python fence").replace("4711", "4712")
    assert [project.run(code) for code in (plain, plain, fenced, fenced)] == ["shipped\n", "already shipped\n"] * 2


ACCOUNTS = """
import sqlite3

import raftcoord

billing, orders = sqlite3.connect("billing.db"), sqlite3.connect("orders.db")
for connection in billing, orders:
    connection.execute("PRAGMA journal_mode = WAL")
    connection.execute("CREATE TABLE IF NOT EXISTS accounts AS SELECT 100 AS amount")

databases = {"billing": "sqlite:///billing.db", "orders": "sqlite:///orders.db"}
client = raftcoord.Client.local("raftcoord-data", resources=databases)
"""
"""The connections and the client that the example of a snapshot assumes."""


def test_snapshots_guide_prints_total(project: Project) -> None:
    project.start("billing", "orders")
    assert project.run(ACCOUNTS + block("python snapshot")) == "total: 200\n"


def test_outbox_guide_handles_each_message_once(project: Project) -> None:
    project.start("shop")
    for _ in range(2):
        project.run(source("publish.py"))
    with closing(sqlite3.connect("shop.db")) as shop:
        rows = shop.execute("SELECT topic, message_key, json_extract(body, '$.order') FROM rc_outbox").fetchall()
        assert sorted(rows) == [("orders", "alice", 1), ("orders", "alice", 2)]
        redis = Mock()
        redis().xrange.return_value = [("", {"id": each, "key": "alice"}) for each in ("m1", "m2", "m1")]
        project.patch.setattr("redis.Redis", redis)
        run_command("outbox init shop")
        assert [project.run(source("consume.py")) for _ in range(2)] == ["invoice for alice\n" * 2, ""]
        assert shop.execute("SELECT count(*) FROM invoices").fetchone() == (2,)


DELIVER_TWICE = """
from types import SimpleNamespace

from psycopg_pool import ConnectionPool

from raftcoord import Client

databases = {
    "billing": "postgresql://app@localhost/billing",
    "orders": "postgresql://app@localhost/orders",
}
message = SimpleNamespace(
    id="m1", customer="alice", amount=10, ack=lambda: print("acknowledged")
)
with (
    ConnectionPool(databases["billing"]) as billing_pool,
    ConnectionPool(databases["orders"]) as orders_pool,
    Client.local("raftcoord-data", resources=databases, home="orders") as client,
):
    consume(client, [message, message])
"""


def test_consumer_guide_pays_once(project: Project, postgresql: DatabaseServer) -> None:
    urls = {name: postgresql.create_database(f"{name}_{secrets.token_hex(4)}") for name in ("billing", "orders")}
    billing, orders = (project.stack.enter_context(psycopg.connect(url, autocommit=True)) for url in urls.values())
    billing.execute("CREATE TABLE accounts AS SELECT 'alice' AS name, 100 AS amount")
    orders.execute("CREATE TABLE orders (message TEXT, amount INTEGER)")
    project.start(**urls)
    code = block("python consume databases") + DELIVER_TWICE
    code = re.sub(r"postgresql://app@localhost/(\w+)", lambda found: urls[found[1]], code)
    assert project.run(code) == "acknowledged\n" * 2
    assert billing.execute("SELECT amount FROM accounts").fetchall() == [(90,)]
    assert orders.execute("SELECT * FROM orders").fetchall() == [("m1", 10)]


@pytest.mark.nightly
@pytest.mark.parametrize("guide", ["locks", "snapshots", "outbox"])
def test_first_program_runs_on_local_node(guide: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "accounts.py").write_text(ACCOUNTS)
    (tmp_path / "report.py").write_text(ACCOUNTS + block("python snapshot"))
    initialize = "for name in billing orders; do raftcoord resource init $name -c raftcoord-data; done;"
    files, commands, output = {
        "locks": (["ship.py"], "python ship.py", "shipped"),
        "snapshots": ([], f"python accounts.py; {initialize} python report.py", "total: 200"),
        "outbox": (["publish.py"], "python publish.py; raftcoord outbox ls shop -c raftcoord-data", "orders"),
    }[guide]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=":")
    for name in files:
        Path(name).write_text(source(name))
    try:
        assert output in subprocess.check_output(["bash", "-ec", commands], text=True, timeout=120)
    finally:
        run_command("down")

"""Follows the guides about transactions over databases."""

from textwrap import indent

from tests.judges.releases.manual.participants import serve_accounts, wait_for_balances
from tests.judges.releases.manual.project import Project, replaced, to_pymysql_options
from tests.participants.redis import support as redis
from tests.support.until import until

_ACCOUNTS = (
    "CREATE TABLE accounts (name VARCHAR(20) PRIMARY KEY, amount INTEGER)",
    "INSERT INTO accounts VALUES ('alice', 100)",
)
_BALANCE = "SELECT amount FROM accounts"


def follow_quickstart(project: Project) -> None:
    project.write({name: project.block(f"python {name}\nimport") for name in ("books.py", "order.py")})
    project.write({"plain.py": project.block("python plain.py\nfrom")})
    assert project.run("python plain.py || echo $?; python books.py") == "137\nbalance: 700 orders: 0\n"
    assert project.run("rm bank.db* orders.db*; python order.py || echo $?") == "137\n"
    until(lambda: project.run("python books.py") == "balance: 700 orders: 1\n", "the resolver commits the order")
    assert "COMMITTED" in project.run(project.block("sh crash clean-up"))


def follow_databases(project: Project) -> None:
    billing, orders = (project.create_database(kind, *_ACCOUNTS) for kind in ("postgresql", "mariadb"))
    changes = {
        "postgresql://app@db1.example.org:5432/shop": billing,
        "mariadb://app@db2.example.org:3306/shop": orders,
        'host="db2.example.org", port=3306, user="app", database="shop"': f"**{to_pymysql_options(orders)}",
    }
    transfer = replaced(project.block("python transfer"), changes)
    assert project.run_python(transfer) == "committed in both\n"
    with_block = {"    client.run(transfer, timeout=10)\n": indent(project.block("python block"), "    ")}
    assert project.run_python(replaced(transfer, with_block)) == "committed in both\n"
    arguments = '{"billing": pg, "orders": my}, ("orders", "alice"), ("billing", "alice"), 3'
    changes = {
        "with Client.local": project.block("python ordered transfer") + "with Client.local",
        "client.run(transfer,": f"client.run(lambda tx: transfer(tx, {arguments}),",
    }
    assert project.run_python(replaced(transfer, changes)) == "committed in both\n"
    assert [project.query(url, _BALANCE) for url in (billing, orders)] == [[(83,)], [(117,)]]


_CONSUME_TWICE = """
from types import SimpleNamespace
from psycopg_pool import ConnectionPool
from raftcoord import Client

message = SimpleNamespace(id="m1", customer="alice", amount=10, ack=lambda: print("acknowledged"))
with (
    ConnectionPool(databases["billing"]) as billing_pool,
    ConnectionPool(databases["orders"]) as orders_pool,
    Client.local("raftcoord-data", resources=databases, home="orders") as client,
):
    consume(client, [message, message])
"""


def follow_consumer(project: Project) -> None:
    billing = project.create_database("postgresql", *_ACCOUNTS)
    orders = project.create_database("postgresql", "CREATE TABLE orders (message TEXT, amount INTEGER)")
    databases = {"billing": billing, "orders": orders}
    program = f"{project.block('python consume databases')}databases = {databases}{_CONSUME_TWICE}"
    assert project.run_python(program) == "acknowledged\n" * 2
    assert project.query(billing, _BALANCE) == [(90,)]
    assert project.query(orders, "SELECT * FROM orders") == [("m1", 10)]


def follow_locks(project: Project) -> None:
    plain = project.block("# ship.py")
    assert [project.run_python(plain) for _ in range(2)] == ["shipped\n", "already shipped\n"]
    project.run("raftcoord lock init orders -c raftcoord-data")
    fenced = plain.partition("with client,")[0] + replaced(project.block("python fence"), {"4711": "4712"})
    assert [project.run_python(fenced) for _ in range(2)] == ["shipped\n", "already shipped\n"]

    serve_accounts(project, "stock", "billing")
    start = "import raftcoord\nreserve, charge = -1, 1\nwith raftcoord.Client.from_env() as client:\n"
    project.run_python(f"{start}    assert {project.block('client.submit')}")
    wait_for_balances(project, stock=999, billing=1001)


_TWO_FILES = """
import sqlite3, raftcoord

billing, orders = sqlite3.connect("billing.db"), sqlite3.connect("orders.db")
client = raftcoord.Client.from_env()
"""


def follow_snapshots(project: Project) -> None:
    statements = ("PRAGMA journal_mode = WAL", *_ACCOUNTS)
    urls = {name: project.create_database("sqlite", *statements, name=name) for name in ("billing", "orders")}
    project.start_cluster(**urls)
    assert project.run_python(_TWO_FILES + project.block("python snapshot")) == "total: 200\n"


def follow_outbox(project: Project) -> None:
    server = project.enter_context(redis.running(project.path / "redis"))
    address = server.db.connection_pool.connection_kwargs
    project.save("publish.py")
    project.write({"consume.py": replaced(project.block("# consume.py"), {"6379": str(address["port"])})})
    project.run("python publish.py")
    relay = project.block("sh relay").splitlines()[-1].removesuffix(" &")
    project.start(replaced(relay, {"6379": str(address["port"])}), ready="")
    until(lambda: server.db.xlen("orders"), "the relay sends the message")
    assert project.run(project.block("sh consume")).count("invoice for alice\n") == 1
    assert project.query("shop.db", "SELECT * FROM invoices") == [("alice",)]


def follow_participant_outbox(project: Project) -> None:
    client = project.start_cluster()
    confirm = "    def confirm(self, connection, order):\n"
    changes = {confirm: confirm + indent(project.block("python put"), "        ")}
    seats = replaced(project.block("\n# seats.py", "participants"), changes)
    project.write({"seats.py": f"from raftcoord.outbox import put\n{seats}"})
    project.save("run_seats.py", page="participants")
    project.start("python run_seats.py")
    project.run(project.block("outbox init seats").partition("raftcoord outbox run")[0])
    assert client.submit({"seats": {"seat": "A1", "guest": "alice"}}, wait="completed")
    assert project.query("seats.db", "SELECT topic, message_key FROM rc_outbox") == [("mail", "alice")]


_USERS = """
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
_LOCK_USER = """
from sqlalchemy import select
from sqlalchemy.orm import relationship, selectinload
from program import Address, User, billing, client, orders

user_id, User.wallet = 1, relationship(Address, primaryjoin="User.id == foreign(Address.user_id)", viewonly=True)
with Session(client=client, binds={User: billing, Address: orders}) as session:
BLOCK
    print(user.name, len(user.wallet))
client.close()
"""
_MIGRATION = """
import os, sqlalchemy
from alembic.autogenerate import compare_metadata
from alembic.config import Config
from alembic.runtime.environment import EnvironmentContext
from model import User

target_metadata = sqlalchemy.MetaData()
User.__table__.to_metadata(target_metadata)
context = EnvironmentContext(Config(), None, fn=lambda *_: [])
connection = sqlalchemy.create_engine(os.environ["BILLING_URL"]).connect()
BLOCK
print(compare_metadata(context.get_context(), target_metadata))
"""


def follow_sqlalchemy(project: Project) -> None:
    billing = project.create_database("postgresql", "CREATE TABLE users (id SERIAL PRIMARY KEY, name TEXT)")
    addresses = "CREATE TABLE addresses (id SERIAL PRIMARY KEY, user_id INTEGER, email_address TEXT)"
    orders = project.create_database("postgresql", addresses)
    project.start_cluster(billing=billing, orders=orders)
    project.environment |= {"BILLING_URL": _for_sqlalchemy(billing), "ORDERS_URL": _for_sqlalchemy(orders)}
    project.write({"model.py": _USERS, "program.py": project.block("def sign_up")})
    lock_user = _LOCK_USER.replace("BLOCK", indent(project.block("populate_existing"), "    "))
    printed = project.run_python(project.block("python sqlmodel") + lock_user)
    assert "committed=True" in printed
    assert printed.endswith("spongebob 1\n")
    assert project.query(billing, "SELECT id, name FROM users") == [(1, "spongebob")]
    assert project.query(orders, "SELECT user_id, email_address FROM addresses") == [(1, "s@example.org")]
    assert project.run_python(_MIGRATION.replace("BLOCK", project.block("python alembic"))) == "[]\n"

    users = project.create_database("sqlite", "CREATE TABLE users (name TEXT)", name="users")
    del project.environment["RAFTCOORD_CONFIG"]
    project.environment |= {"DATABASE_URL": users, "RAFTCOORD_URL": "none"}
    project.write({"plain.py": project.block("python plain") + "import signal\nsignal.pause()"})
    project.start("python plain.py", ready="Welcome, sandy\n")
    assert project.query(users, "SELECT name FROM users") == [("sandy",)]


def _for_sqlalchemy(url: str) -> str:
    return url.replace("postgresql:", "postgresql+psycopg:").replace("mariadb:", "mariadb+pymysql:")


_SHOP_MODELS = """
from sqlalchemy import Column, Integer, Text
from sqlalchemy.orm import declarative_base

Base = declarative_base()

class Account(Base):
    __tablename__ = "accounts"
    name, amount = Column(Text, primary_key=True), Column(Integer)

class Order(Base):
    __tablename__ = "orders"
    id, customer, amount = Column(Integer, primary_key=True), Column(Text), Column(Integer)
"""
_DELIVER_TWICE = """
for _ in range(2):
    print(buy.apply(["alice"], task_id="t1").get())
"""


def follow_frameworks(project: Project) -> None:
    billing = project.create_database("postgresql", *_ACCOUNTS)
    table = "CREATE TABLE orders (id INTEGER PRIMARY KEY AUTO_INCREMENT, customer TEXT, amount INTEGER)"
    orders = project.create_database("mariadb", table)
    project.start_cluster(billing=billing, orders=orders)
    settings = f"BILLING, ORDERS = {_for_sqlalchemy(billing)!r}, {_for_sqlalchemy(orders)!r}"
    project.write({"shop/models.py": _SHOP_MODELS, "shop/settings.py": settings})
    assert project.run_python(project.block("python celery") + _DELIVER_TWICE) == "bought\n" * 2
    project.write({"shop/settings.py": f"BILLING, ORDERS = {billing!r}, {to_pymysql_options(orders)}"})
    project.run_python(project.block("python zope"))
    assert project.query(billing, _BALANCE) == [(80,)]
    assert project.query(orders, "SELECT customer, amount FROM orders") == [("alice", 10)] * 2

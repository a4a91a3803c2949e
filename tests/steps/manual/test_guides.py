"""Runs the checkout examples from the guides for steps, FastAPI, Flask and testing, as written."""

import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.support.pages import block, blocks
from tests.support.paths import program_environment
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it runs programs")]

MODELS = """
import os, uuid
from sqlmodel import Field, SQLModel, create_engine

class User(SQLModel, table=True):
    id: uuid.UUID = Field(primary_key=True)

class Order(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    user_id: uuid.UUID = Field(foreign_key="user.id")
    item: str
    charge: str

engine = create_engine(os.environ["DATABASE_URL"].replace("asyncpg", "psycopg"))
SQLModel.metadata.drop_all(engine)
SQLModel.metadata.create_all(engine)
USER_ID = uuid.uuid4()
with engine.begin() as connection:
    connection.execute(User.__table__.insert().values(id=USER_ID))
"""
DB = """
import os, sqlmodel

engine = sqlmodel.create_engine(URL := os.environ["DATABASE_URL"])

def get_session():
    with sqlmodel.Session(engine) as session:
        yield session
"""
ASYNC_DB = """
import os
from sqlalchemy.ext.asyncio import create_async_engine
from sqlmodel.ext.asyncio.session import AsyncSession

engine = create_async_engine(URL := os.environ["DATABASE_URL"])

async def get_session():
    async with AsyncSession(engine) as session:
        yield session
"""
AUTH = """
from fastapi import Depends
from db import get_session
from models import USER_ID, User

def get_current_user(session=Depends(get_session)):
    return session.get(User, USER_ID)
"""
FASTAPI_REQUESTS = """
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
from fastapi.testclient import TestClient
import main, models
from payments import provider

with TestClient(main.app) as web:
    carts = [{"item": "tea", "card": card} for card in ("declined", "visa", "visa")]
    responses = [web.post("/orders", json=cart, headers={"Idempotency-Key": "k"}) for cart in carts]
assert [each.status_code for each in responses] == [402, 201, 201]
assert responses[1].json() == responses[2].json() == {"order": 1}
assert (list(provider.charges.values()), provider.refunds, provider.mails) == ([("visa", 950)], [], [1])
with models.engine.connect() as connection:
    assert compare_metadata(MigrationContext.configure(connection), models.SQLModel.metadata) == []
"""
FASTAPI_TEST = """
import pytest
from payments import provider

@pytest.mark.anyio
@pytest.mark.parametrize("order_id", [1, 2])
def test_order(client, raftcoord_cluster, order_id):
    response = client.post("/orders", json={"item": "tea", "card": "visa"}, headers={"Idempotency-Key": "k"})
    raftcoord_cluster.settle()
    assert response.json()["order"] == provider.mails[-1] == order_id
"""
FLASK_APP = """
import flask, flask_sqlalchemy, jinja2, types

app, current_user, login_required = flask.Flask(__name__), types.SimpleNamespace(id=1), lambda view: view
app.config.update(SQLALCHEMY_DATABASE_URI="sqlite:///shop.db", TESTING=True)
app.jinja_loader = jinja2.DictLoader({"pay.html": "{{ error }} {{ idempotency_key() }}"})
db = flask_sqlalchemy.SQLAlchemy(app)

class Order(db.Model):
    id, user_id = db.Column(db.Integer, primary_key=True), db.Column(db.Integer)
    state, charge = db.Column(db.Text, default="paid"), db.Column(db.Text)

class Refund(db.Model):
    id, order_id = db.Column(db.Integer, primary_key=True), db.Column(db.Integer)

with app.app_context():
    db.create_all()
"""
FLASK_TESTS = """
import pytest, wsgi
from wsgi import Order, Refund, db

app = pytest.fixture(lambda: wsgi.app, name="app")
client = pytest.fixture(lambda app: app.test_client(), name="client")

def test_declined_card_shows_the_form_again(client, raftcoord_flask):
    assert "idempotency_key" in client.get("/pay").text
    first, second = (client.post("/pay", data={"idempotency_key": "k", "card": each}) for each in ("declined", "visa"))
    assert (first.status_code, "declined" in first.text, second.status_code) == (402, True, 302)

def test_refund_is_paid_and_booked_once(app, raftcoord_flask):
    def setup():
        provider.reset()
        with app.app_context():
            Order.query.delete(), Refund.query.delete()
            db.session.add(Order(charge=provider.charge("visa", 950)))
            db.session.commit()

    def request_twice(key):
        for _ in range(2):
            with app.app_context():
                wsgi.request_refund(Order.query.one())

    def check():
        with app.app_context():
            books.append((Order.query.one().state, Refund.query.count(), len(provider.refunds)))

    books = []
    raftcoord_flask.crash_test(request_twice, check, setup=setup)
    assert len(books) > 3 and set(books) - {("paid", 0, 0)} == {("refunded", 1, 1)}
"""


class Project:
    """A directory with the guide's payments.py, in which programs run as subprocesses."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.environment = program_environment() | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "RAFTCOORD_URL": "none"}
        self.write(payments=block("python payments.py") + block("python", "@charge.lookup"))

    def write(self, **modules: str) -> None:
        for name, code in modules.items():
            (self.path / f"{name}.py").write_text(code)

    def run(self, *arguments: str) -> str:
        command = [sys.executable, "-W", "ignore:Using `httpx`", *arguments]
        done = subprocess.run(command, cwd=self.path, env=self.environment, capture_output=True, text=True, timeout=120)
        assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
        return done.stdout

    def run_pytest(self) -> str:
        return self.run("-m", "pytest", "-q", "-p", "raftcoord.testing.plugin", "-p", "anyio.pytest_plugin")


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    yield Project(tmp_path)
    assert not (tmp_path / "raftcoord-data").exists()


def make_async(code: str) -> str:
    """Apply the changes that the FastAPI guide describes for asynchronous sessions."""
    for call in ("session.step", "session.flush", "session.after_commit", "session.get", "client.post"):
        code = code.replace(call, f"await {call}")
    return code.replace("\ndef ", "\nasync def ").replace(" Session", " AsyncSession")


@pytest.fixture(params=["psycopg", pytest.param("asyncpg", marks=pytest.mark.nightly)])
def fastapi_project(project: Project, postgresql: DatabaseServer, request: pytest.FixtureRequest) -> Project:
    url = postgresql.create_database(f"guide_{secrets.token_hex(4)}")
    project.environment["DATABASE_URL"] = url.replace("://", f"+{request.param}://")
    db, setup, conftest = DB, block("python fastapi_db"), block("python fastapi_conftest")
    modules = {"main": block("python fastapi_checkout"), "auth": AUTH, "test_order": FASTAPI_TEST}
    if request.param == "asyncpg":
        db, setup = ASYNC_DB, setup + block("python fastapi_async")
        conftest += block("python fastapi_async_conftest")
        modules = {name: make_async(code) for name, code in modules.items()}
    project.write(db=db, transactions=setup, conftest=conftest, models=MODELS, **modules)
    return project


MAILS_BEFORE_DEPLOY = """
import sqlite3, raftcoord

@raftcoord.task
def notify(key, order_id):
    print("receipt for order", order_id)

def order(tx):
    tx.enlist(db, "orders")
    tx.after_commit(notify, 7)

db = sqlite3.connect("orders.db")
with raftcoord.Client.from_env() as client:
    client.run(order)
"""
"""A program without a worker, which leaves a job for the task that the manual renames."""


def test_checkout_commits_once_and_renamed_task_runs(project: Project) -> None:
    export, *commands = block("sh checkout").splitlines()
    project.environment |= dict(each.split("=", 1) for each in export.split()[1:])
    assert commands == ["python checkout.py"] * 2
    project.write(checkout=block("python checkout.py"), mails=MAILS_BEFORE_DEPLOY)
    assert "confirmed order" in project.run("checkout.py")
    assert project.run("checkout.py") == "order 1\n"
    assert project.run("mails.py") == ""
    project.write(mails=block("python renamed task"))
    command = [sys.executable, "-u", str(Path(sys.executable).with_name("raftcoord")), "worker", "mails"]
    log = project.path / "worker.log"
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=project.path, env=project.environment, stdout=output) as worker,
    ):
        try:
            until(lambda: "receipt for order 7 in en" in log.read_text())
        finally:
            worker.terminate()


def test_testing_guide_tests_pass(project: Project) -> None:
    project.write(payments=block("python payments.py"), test_checkout="".join(blocks("python test_checkout.py")))
    assert "3 passed in" in project.run_pytest()


def test_fastapi_checkout_needs_no_setup(fastapi_project: Project) -> None:
    assert fastapi_project.run("-c", FASTAPI_REQUESTS) == "confirmed order 1\n"


@pytest.mark.nightly
def test_fastapi_fixtures_replace_the_lifespan(fastapi_project: Project) -> None:
    assert "2 passed" in fastapi_project.run_pytest()


def test_flask_checkout_and_refund_keep_exact_books(project: Project) -> None:
    wsgi = FLASK_APP + "".join(block(f"python flask_{name}") for name in ("setup", "checkout", "refund"))
    project.write(wsgi=wsgi, test_shop=block("python flask_test") + FLASK_TESTS)
    assert "3 passed" in project.run_pytest()

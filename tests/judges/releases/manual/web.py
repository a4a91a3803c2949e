"""Follows the guides for FastAPI, Flask and gRPC."""

import re
from textwrap import dedent

from tests.judges.releases.manual.project import PYTEST, Project
from tests.judges.releases.manual.steps import save_payments

_FASTAPI_MODELS = """
import os
from sqlmodel import Field, SQLModel, create_engine

class User(SQLModel, table=True):
    id: int = Field(primary_key=True)

class Order(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    user_id: int
    item: str
    charge: str

engine = create_engine(os.environ["DATABASE_URL"].replace("asyncpg", "psycopg"))
SQLModel.metadata.drop_all(engine)
SQLModel.metadata.create_all(engine)
with engine.begin() as connection:
    connection.execute(User.__table__.insert().values(id=1))
"""
_DB = """
import os, sqlmodel

engine = sqlmodel.create_engine(URL := os.environ["DATABASE_URL"])

def get_session():
    with sqlmodel.Session(engine) as session:
        yield session
"""
_ASYNC_DB = """
import os
from sqlalchemy.ext.asyncio import create_async_engine
from sqlmodel.ext.asyncio.session import AsyncSession

engine = create_async_engine(URL := os.environ["DATABASE_URL"])

async def get_session():
    async with AsyncSession(engine) as session:
        yield session
"""
_AUTH = """
from fastapi import Depends
from db import get_session
from models import User

def get_current_user(session=Depends(get_session)):
    return session.get(User, 1)
"""
_FASTAPI_REQUESTS = """
from fastapi.testclient import TestClient
import main
from payments import provider

with TestClient(main.app) as web:
    carts = [{"item": "tea", "card": card} for card in ("declined", "visa", "visa")]
    responses = [web.post("/orders", json=cart, headers={"Idempotency-Key": "k"}) for cart in carts]
assert [each.status_code for each in responses] == [402, 201, 201]
assert responses[1].json() == responses[2].json() == {"order": 1}
assert (list(provider.charges.values()), provider.refunds, provider.mails) == ([("visa", 950)], [], [1])
"""
_FASTAPI_TEST = """
from payments import provider

def test_order(client, raftcoord_cluster):
    response = client.post("/orders", json={"item": "tea", "card": "visa"}, headers={"Idempotency-Key": "k"})
    raftcoord_cluster.settle()
    assert [response.json()["order"]] == provider.mails == [1]
"""


def follow_fastapi(project: Project) -> None:
    def use_new_database(driver: str) -> None:
        project.environment["DATABASE_URL"] = project.create_database("postgresql").replace(":", f"+{driver}:", 1)

    save_payments(project)
    project.environment["RAFTCOORD_URL"] = "none"
    project.save("transactions.py", "main.py", "conftest.py")
    project.write({"db.py": _DB, "models.py": _FASTAPI_MODELS, "auth.py": _AUTH, "test_order.py": _FASTAPI_TEST})
    use_new_database("psycopg")
    assert project.run_python(_FASTAPI_REQUESTS) == "confirmed order 1\n"
    use_new_database("psycopg")
    assert "1 passed" in project.run(f"{PYTEST} test_order.py")

    project.write(
        {
            "db.py": _ASYNC_DB,
            "transactions.py": project.block("# transactions.py") + project.block("python fastapi_async\n"),
            "main.py": _make_async(project.block("# main.py")),
            "auth.py": _make_async(_AUTH),
            "conftest.py": project.block("# conftest.py") + project.block("python fastapi_async_conftest"),
            "test_order.py": _make_async(_FASTAPI_TEST) + "import pytest\npytestmark = pytest.mark.anyio",
        }
    )
    use_new_database("asyncpg")
    assert project.run_python(_FASTAPI_REQUESTS) == "confirmed order 1\n"
    use_new_database("asyncpg")
    assert "1 passed" in project.run(f"{PYTEST} -p anyio.pytest_plugin test_order.py")


def _make_async(code: str) -> str:
    """Apply the changes that the FastAPI guide describes for asynchronous sessions."""
    for call in ("session.step", "session.flush", "session.after_commit", "session.get", "client.post"):
        code = code.replace(call, f"await {call}")
    return code.replace("\ndef ", "\nasync def ").replace(" Session", " AsyncSession")


_FLASK_APP = """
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
_FLASK_FIXTURES = """
import pytest, wsgi

app = pytest.fixture(lambda: wsgi.app, name="app")
client = pytest.fixture(lambda app: app.test_client(), name="client")
"""
_FLASK_TEST = """
def test_declined_card_shows_the_form_again(client, raftcoord_flask):
    assert "idempotency_key" in client.get("/pay").text
    first, second = (client.post("/pay", data={"idempotency_key": "k", "card": each}) for each in ("declined", "visa"))
    assert (first.status_code, "declined" in first.text, second.status_code) == (402, True, 302)
"""


def save_flask_app(project: Project, more: str = "") -> None:
    """Write the Flask guide's application, followed by ``more``, and the fixtures for its tests."""
    save_payments(project)
    blocks = [project.block(f"python flask_{name}", "flask") for name in ("setup", "checkout")]
    project.write({"wsgi.py": "".join([_FLASK_APP, *blocks, more]), "conftest.py": _FLASK_FIXTURES})


def follow_flask(project: Project) -> None:
    save_flask_app(project)
    project.write({"test_shop.py": project.block("python flask_test") + _FLASK_TEST})
    assert "2 passed" in project.run(f"{PYTEST} test_shop.py")
    project.run(project.block("flask raftcoord job ls").partition("flask raftcoord worker")[0])


# Pickled namespaces replace the generated messages.
_GRPC_COMMON = """
import os, pickle, signal, types
from concurrent.futures import ThreadPoolExecutor
import grpc, raftcoord
from sqlalchemy import Column, Integer, Text, create_engine
from sqlalchemy.orm import declarative_base, sessionmaker
from raftcoord.integrations.sqlalchemy import Session, attach

class Item(declarative_base()):
    __tablename__ = "items"
    name, amount = Column(Text, primary_key=True), Column(Integer)

stock_pb2 = types.SimpleNamespace(TakeRequest=types.SimpleNamespace, TakeReply=types.SimpleNamespace)
stock_pb2_grpc = types.SimpleNamespace(StockServicer=object)
client = raftcoord.Client.from_env()

def make_sessions(name):
    return sessionmaker(attach(create_engine(os.environ[name]), name), class_=Session, client=client, timeout=60)
"""
_GRPC_SERVER = """
sessions = make_sessions("stock")
methods = {"Take": grpc.unary_unary_rpc_method_handler(Stock().Take, pickle.loads, pickle.dumps)}
server = grpc.server(ThreadPoolExecutor(2), [grpc.method_handlers_generic_handler("Stock", methods)])
with open("port", "w") as file:
    print(server.add_insecure_port("127.0.0.1:0"), end="", file=file)
print("stock ready")
"""
_GRPC_CALLER = """
with client, grpc.insecure_channel(f"127.0.0.1:{open('port').read()}", [("grpc.enable_http_proxy", 0)]) as channel:
    grpc.channel_ready_future(channel).result(60)
    stub = types.SimpleNamespace(Take=channel.unary_unary("/Stock/Take", pickle.dumps, pickle.loads))
    sessions = make_sessions("orders")
    with sessions() as session:
        print(checkout(session))
        session.rollback()
    for _ in range(2):
        with sessions() as session:
            print(session.run(checkout))
"""


def _list_docstring_programs(module: str) -> list[str]:
    """Return the indented passages in the docstring of ``module``."""
    docstring = module.split('"""')[1]
    return [dedent(each) for each in re.findall(r"(?<=\n\n)(?:    .*\n+)+", docstring)]


def follow_grpc(project: Project) -> None:
    stock = project.create_database("postgresql", "CREATE TABLE items AS SELECT 'book' AS name, 1 AS amount")
    urls = {"stock": stock, "orders": project.create_database("postgresql")}
    project.start_cluster(**urls)
    project.environment |= {name: url.replace(":", "+psycopg:", 1) for name, url in urls.items()}
    adapter = project.example("grpc/grpc_service.py")
    servicer, run_server = _list_docstring_programs(adapter)
    project.write({"service.py": "".join([_GRPC_COMMON, adapter, servicer, _GRPC_SERVER, run_server])})
    process = project.start("python service.py")
    adapter = project.example("grpc/grpc_caller.py")
    caller = [adapter, *_list_docstring_programs(adapter), _GRPC_CALLER]
    assert project.run_python("".join([_GRPC_COMMON, *caller])) == "0\n0\nsold out\n"
    assert project.query(stock, "SELECT amount FROM items") == [(0,)]
    process.terminate()
    assert process.wait(60) == 0

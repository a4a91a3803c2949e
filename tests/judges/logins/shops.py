"""One shop in each framework, which sells through two password rotations. Its arguments are those of ``main``."""

import json
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

from packaging.version import Version

import raftcoord
from tests.judges.logins.accounts import Account, open_account
from tests.support.until import until

Post = Callable[[int], Any]
charges: Final[dict[str, int]] = {}
refunds: Final[set[str]] = set()
mails: Final[dict[str, int]] = {}
refunds_work: Final = threading.Event()
urlpatterns: Final[list[Any]] = []


@raftcoord.step
def charge(key: str, order: int) -> str:
    charges[key] = order
    return key


@charge.undo
def refund(key: str, charge_id: str) -> None:
    if not refunds_work.is_set():
        raise ConnectionError("the provider is down")
    refunds.add(charge_id)


@raftcoord.task
def confirm(key: str, order: int) -> None:
    mails[key] = order


def sell(tx: Any, execute: Callable[[str], Any], order: int) -> dict[str, int]:
    """Sell an order. Every third one is refused after its charge."""
    execute(f"INSERT INTO orders VALUES ({order}, '{tx.step(charge, order)}')")
    tx.after_commit(confirm, order)
    if order % 3 == 0:
        raise raftcoord.Refused("sold out")
    return {"order": order}


def set_up_django(account: Account, get_login: Callable[[], dict[str, str]], password: str = "") -> None:
    """Configure Django with a backend that calls ``get_login`` for each connection."""
    import django
    from django.conf import settings

    database = {"ENGINE": "tokens", "HOST": "127.0.0.1", "PORT": account.parts.port, "NAME": account.parts.path[1:]}
    settings.configure(
        DATABASES={"default": database | {"USER": account.user, "PASSWORD": password}},
        INSTALLED_APPS=["raftcoord.django"],
        RAFTCOORD={"UNDO_AFTER": 2},
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        SECRET_KEY="test",
    )
    if not account.is_postgresql:
        import_module("pymysql").install_as_MySQLdb()
    base = import_module(
        f"django.db.backends.{'postgresql' if account.is_postgresql else 'mysql'}.base"
    ).DatabaseWrapper
    methods = {"get_connection_params": lambda self: base.get_connection_params(self) | get_login()}
    backend: Any = SimpleNamespace(DatabaseWrapper=type("DatabaseWrapper", (base,), methods))
    sys.modules["tokens.base"] = backend
    django.setup()


def open_django(account: Account, stack: ExitStack) -> Post:
    set_up_django(account, lambda: {"password": account.password})
    from django.core.management import call_command
    from django.db import connection
    from django.http import JsonResponse
    from django.test import Client
    from django.urls import path

    from raftcoord.django import atomic, tx

    @atomic(key="Idempotency-Key", scope=lambda *_, **__: "user", timeout=30)
    def buy(request: Any, order: int) -> Any:
        return JsonResponse(sell(tx, connection.cursor().execute, order))

    def post(order: int) -> Any:
        connection.close()  # a server does this between requests
        return Client(raise_request_exception=False).post(f"/{order}", headers={"Idempotency-Key": str(order)})

    urlpatterns.append(path("<int:order>", buy))
    call_command("migrate", verbosity=0)
    return post


def declare_login(account: Account, engine: Any) -> None:
    from sqlalchemy import __version__, event

    event.listen(engine, "do_connect", lambda _dialect, _record, _args, given: given.update(password=account.password))
    if Version(__version__) < Version("2.0.24"):  # it does not encode "?" and "#"
        raftcoord.connect_with(account.url, account.current_url)
        return
    raftcoord.connect_with(
        account.url, lambda: engine.url.set(password=account.password).render_as_string(hide_password=False)
    )


def engine_url(account: Account) -> str:
    return account.url.replace("://", "+psycopg://" if account.is_postgresql else "+pymysql://")


def open_flask(account: Account, stack: ExitStack) -> Post:
    from flask import Flask
    from flask_sqlalchemy import SQLAlchemy

    from raftcoord.flask import Raftcoord

    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=engine_url(account), RAFTCOORD_OPTIONS={"undo_after": 2})
    db = SQLAlchemy(app)
    with app.app_context():
        declare_login(account, db.engine)
    raft = Raftcoord(db)
    raft.init_app(app)

    @app.post("/<int:order>")
    @raft.atomic(key="Idempotency-Key", scope=lambda: "user", timeout=30)
    def buy(order: int) -> Any:
        return sell(raft.session, lambda sql: db.session.execute(db.text(sql)), order)

    return lambda order: app.test_client().post(f"/{order}", headers={"Idempotency-Key": str(order)})


def open_fastapi(account: Account, stack: ExitStack) -> Post:
    from fastapi import Depends, FastAPI
    from fastapi.testclient import TestClient
    from sqlalchemy import create_engine, orm, text

    from raftcoord.fastapi import Client, adopt, atomic, attach

    app, engine = FastAPI(), attach(create_engine(engine_url(account)), "default", shared=True)
    declare_login(account, engine)
    client = stack.enter_context(Client.from_env(resources={"default": account.url}, worker=True, undo_after=2))

    def atomic_session() -> Iterator[Any]:
        with orm.Session(engine) as session:
            yield adopt(session, client, timeout=30)

    dependency = Depends(atomic_session)

    @app.post("/{order}")
    @atomic(key="Idempotency-Key", scope=lambda: "user")
    def buy(order: int, session: Any = dependency) -> Any:
        return sell(session, lambda sql: session.execute(text(sql)), order)

    browser = stack.enter_context(TestClient(app, raise_server_exceptions=False))
    return lambda order: browser.post(f"/{order}", headers={"Idempotency-Key": str(order)})


def main(framework: str, admin_url: str, count: int) -> dict[str, int]:
    """Send ``count`` orders from three threads, audit them, and return the figures."""
    with open_account(admin_url) as account, ExitStack() as stack:
        account.sql("CREATE TABLE orders (id int, charge text)")
        account.sql(f"GRANT ALL ON orders TO {account.user}")
        post, requests, rotating = globals()[f"open_{framework}"](account, stack), [], threading.Lock()

        def is_answered(order: int) -> bool:
            requests.append(order)
            response = post(order)
            return response.status_code < 500 and "Retry-After" not in response.headers

        def buy(order: int) -> None:
            until(lambda: is_answered(order), f"order {order}")
            if order in (count // 3, count * 2 // 3):
                with rotating:
                    account.rotate()
                refunds_work.set()  # so the worker must make the earlier refunds with a new password

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(buy, range(count)))
        rows, sold = account.sql("SELECT charge, id FROM orders"), [each for each in range(count) if each % 3]
        assert sorted(order for _, order in rows) == sold
        until(lambda: sorted(mails.values()) == sold, "one mail for each order", 90)
        until(lambda: {key: charges[key] for key in charges.keys() - refunds} == dict(rows), "the refunds", 90)
        assert refunds == charges.keys() - dict(rows).keys()
        books: dict[str, Any] = {
            "requests": requests,
            "orders": rows,
            "charges": charges,
            "refunds": refunds,
            "mails": mails,
        }
        return {name: len(each) for name, each in books.items()}


if __name__ == "__main__":
    logging.basicConfig(level=logging.DEBUG)
    print(json.dumps(main(sys.argv[1], sys.argv[2], int(sys.argv[3]))))

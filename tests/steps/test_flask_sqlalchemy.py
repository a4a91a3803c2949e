"""The setup for Flask-SQLAlchemy that users have pasted from the manual of 0.6."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import pytest
from flask import Flask, abort, current_app
from sqlalchemy import NullPool, text

import raftcoord
from tests.steps import provider as providers
from tests.steps.engines import Account, engine_of
from tests.steps.provider import Provider, charge
from tests.steps.shop import Shop
from tests.support.paths import ROOT

SPEND = text("UPDATE accounts SET amount = amount - 1")


@raftcoord.task(name="test-flask-spend")
def spend(key: str) -> None:
    session = current_app.extensions["sqlalchemy"].session
    session.execute(SPEND)
    session.commit()


def order(charge: str, **_: object) -> Any:
    """Stand in for the guide's Order model, using the accounts table."""
    row: Any = Account(name=charge)
    row.id = 1
    return row


@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_views_and_jobs_can_use_db_session(shop: Shop, provider: Provider, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.steps.context.HOOKS", {})
    monkeypatch.setitem(sys.modules, "payments", providers)
    app = Flask(__name__)
    app.config.update(
        TESTING=True,
        SQLALCHEMY_DATABASE_URI=engine_of(shop.orders, "orders").url,
        SQLALCHEMY_BINDS={"stock": shop.stock.url},
        SQLALCHEMY_ENGINE_OPTIONS={"poolclass": NullPool},
    )
    names: dict[str, Any] = {"app": app, "Order": order, "current_user": SimpleNamespace(id=1)}
    exec((ROOT / "tests/releases/flask-setup-of-35106629.txt").read_text(), names)
    names["init_app"](app)
    db, names["client"] = names["db"], lambda: shop.client
    provider.hooks["refund"] = lambda: db.session.execute(text("SELECT 1"))

    def work(session: Any) -> str:
        db.session.execute(SPEND)
        db.session.execute(SPEND, bind_arguments={"bind": db.engines["stock"]})
        session.after_commit(spend)
        return str(session.step(charge, "visa", 500))

    @app.post("/<how>")
    def buy(how: str) -> Any:
        if how == "key":
            return db.session().run(work, key="k")
        work(db.session())
        if how == "fail":
            abort(403)
        db.session.commit()
        return ""

    statuses = [app.test_client().post(each).status_code for each in ("/fail", "/commit", "/key", "/key")]
    assert (statuses, provider.paid, shop.spent) == ([403, 200, 200, 200], [500, 500], (2, 2))
    assert (shop.run_worker(), shop.spent) == ([], (4, 2))
    key = str(uuid4())
    forms = [
        {"key": ""},
        *({"key": key, "item": "tea", "card": card} for card in ("declined", "visa", "visa", "other")),
    ]
    statuses = [app.test_client().post("/pay", data=each).status_code for each in forms]
    assert (statuses, provider.paid) == ([400, 409, 302, 302, 422], [500, 500, 950])

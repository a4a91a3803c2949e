"""A shop with an application factory, and a hook that loads the user."""

import os
from typing import Any

from flask import Flask, current_app, g, request
from flask_sqlalchemy import SQLAlchemy

import raftcoord
from raftcoord.flask import Raftcoord
from tests.client.no_nodes.shop import charge, confirm

db: Any = SQLAlchemy()
raft = Raftcoord(db)
KEYED: dict[str, Any] = {"key": "Idempotency-Key", "scope": lambda: request.headers.get("User", g.user.id)}


class Order(db.Model):
    __tablename__ = "orders"
    name = db.Column(db.Text, primary_key=True)


class Buyer(db.Model):
    id = db.Column(db.Integer, primary_key=True)
    spent = db.Column(db.Integer, default=0)


@raftcoord.task(name="flask.record")
def record(key: str) -> None:
    db.session.add(Order(name=current_app.config.get("LABEL") or str(os.getpid())))
    db.session.commit()


def buy() -> Any:
    charge_id = raft.session.step(charge, 950)
    db.session.add(Order(name=charge_id))
    g.user.spent += 1
    raft.after_commit(confirm, charge_id)
    return {"spent": g.user.spent}, 201


def schedule() -> str:
    raft.after_commit(record)
    db.session.commit()
    return str(os.getpid())


def create_app(url: str, name: str = __name__, *, is_plain: bool = False, **config: Any) -> Flask:
    app = Flask(name)
    app.config.update({"SQLALCHEMY_DATABASE_URI": url, "RAFTCOORD_URL": "none", "SECRET_KEY": "test", **config})
    db.init_app(app)
    if not is_plain:
        raft.init_app(app)
    with app.app_context():
        db.create_all(None)
        db.session.merge(Buyer(id=1))
        db.session.commit()

    @app.before_request
    def load_user() -> None:
        g.user = db.session.get(Buyer, 1)
        if "early" in request.args:
            db.session.add(Order(name="early"))
            db.session.flush()

    app.post("/buy")(raft.atomic(**KEYED)(buy))
    app.post("/schedule")(schedule)
    return app


def preload(url: str) -> Flask:
    """Create an application that uses raftcoord before the server forks."""
    with (app := create_app(url)).app_context():
        schedule()
        db.engine.dispose()
    return app


def post(app: Flask, path: str, key: str = "k", user: str = "1", **options: Any) -> Any:
    return app.test_client().post(path, headers={"Idempotency-Key": key, "User": user}, **options)

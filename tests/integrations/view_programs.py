"""Views that leave a task without a commit, or fail behind a login."""

import logging
from logging.handlers import BufferingHandler
from typing import Any

import sqlalchemy as sa
from fastapi import Depends, FastAPI, Response
from sqlalchemy import orm

import raftcoord
from raftcoord.fastapi import Client, Session, atomic


class Base(orm.DeclarativeBase):
    pass


class Cart(Base):
    __tablename__ = "carts"
    id = orm.mapped_column(sa.Integer, primary_key=True)


CART = sa.select(Cart).filter_by(id=1)


def collect_logs(url: str) -> dict[str, Any]:
    """Return the levels that each program logs."""
    import flask
    from asyncpg.pgproto.pgproto import UUID
    from fastapi.testclient import TestClient
    from flask_sqlalchemy import SQLAlchemy

    from raftcoord.fastapi import adopt
    from raftcoord.flask import Raftcoord

    app, api, log, seen = flask.Flask(__name__), FastAPI(), BufferingHandler(100), dict[str, Any]()
    app.config.update(SQLALCHEMY_DATABASE_URI=sa.make_url(url).set(drivername="postgresql+psycopg"), TESTING=True)
    raft = Raftcoord(db := SQLAlchemy(app), app)
    for name in "http", "values":
        logging.getLogger(f"raftcoord.{name}").addHandler(log)

    def record(name: str) -> None:
        seen[name] = [each.levelname for each in log.buffer]
        log.flush()

    for how in "dropped", "dropped when adopted", "commit", "rollback", "autocommit", "with UUID":
        task = raftcoord.task(name=how.replace(" ", "-"))(lambda key, order: None)
        with app.app_context():
            if how == "autocommit":
                db.session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
            (raft.session if "adopted" in how else raft).after_commit(task, UUID("1" * 32) if "UUID" in how else 1)
            if how in ("commit", "rollback", "with UUID"):
                getattr(db.session, how, db.session.commit)()
        record(f"task {how}")
    with app.app_context():
        engine, client = db.engine, raft.client
    Base.metadata.create_all(engine)

    def log_in(how: str) -> Any:
        with orm.Session(engine) as session:
            session.scalars(CART).all()
            adopt(session, client).execute(sa.text("SELECT 1"))
            session.add_all([Cart()] if how == "writes" else [])
            session.flush()
            yield session

    of_session = Depends(log_in)

    def refuse(session: Session = of_session) -> Any:
        return Response(status_code=402)

    for how in "reads", "writes":
        refuse.__qualname__ = refuse.__name__ = how  # each endpoint gets one warning
        api.post(f"/{how}")(atomic()(refuse))
        assert TestClient(api).post(f"/{how}?how={how}").status_code == 402
        record(f"login {how}")
    resources: Any = {"default": engine.url}
    with Client.from_env(resources=resources):
        seen["accepts URL object"] = True
    return seen


def start_flask() -> dict[str, Any]:
    """Return whether the listener for jobs exists before any request can be running the listeners."""
    import flask
    from flask_sqlalchemy import SQLAlchemy

    from raftcoord.flask import Raftcoord

    (app := flask.Flask("early")).config.update(SQLALCHEMY_DATABASE_URI="sqlite:///early.db")
    Raftcoord(SQLAlchemy(app), app)
    return {"listens early": bool(orm.Session().dispatch.after_transaction_create)}


def run_all(first_url: str, second_url: str) -> dict[str, Any]:
    from tests.integrations.click_programs import double_clicks

    return start_flask() | collect_logs(first_url) | double_clicks(second_url)

"""Views that lock rows behind a login, roll back a step, or leave a task without a commit."""

from __future__ import annotations

import logging
from logging.handlers import BufferingHandler
from typing import Any

import sqlalchemy as sa
from fastapi import Depends, FastAPI, Response
from sqlalchemy import orm

import raftcoord
from raftcoord.fastapi import Client, Session, atomic, attach


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    cents = orm.mapped_column(sa.Integer, primary_key=True)
    cart_id = orm.mapped_column(sa.ForeignKey("carts.id"))
    cart: orm.Mapped[Cart] = orm.relationship(back_populates="items")


class Cart(Base):
    __tablename__ = "carts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    credit = orm.mapped_column(sa.Integer, default=0)
    items: orm.Mapped[list[Item]] = orm.relationship(back_populates="cart")


CART = sa.select(Cart).filter_by(id=1)
LOADS = {
    "cart": CART,
    "all": CART.options(orm.selectinload(Cart.items)),
    "unfiltered": CART.outerjoin(Cart.items).options(orm.contains_eager(Cart.items)),
    "joined": CART.join(Cart.items).where(Item.cents == 950).options(orm.contains_eager(Cart.items)),
    "criteria": CART.options(orm.selectinload(Cart.items.and_(Item.cents == 950))),
}


def lock_carts(*stories: str) -> dict[str, Any]:
    """Each story names what the login and the view load. The rows change before the view locks them."""
    from fastapi.testclient import TestClient

    app, engine = FastAPI(), attach(sa.create_engine(url := "sqlite:///carts.db"), "carts")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as setup, setup.begin():
        setup.add_all([Cart(id=1, items=[Item(cents=950), Item(cents=50000)]), Cart(id=2)])

    def log_in(login: str) -> Any:
        with Session(engine, client=client, timeout=60, autoflush=False) as session:
            session.info["cart"] = session.scalars(LOADS[login]).unique().one()
            yield session

    of_session = Depends(log_in)

    @app.post("/{login}/{view}", status_code=400)
    @atomic()
    def lock(view: str, session: Session = of_session) -> Any:
        cart, item = session.scalars(LOADS[view]).unique().one(), session.get_one(Item, 950)
        session.execute(sa.text("UPDATE carts SET credit = 5"))
        session.add(Item(cents=1, cart_id=item.cart.id))
        session.scalars(CART.with_for_update()).one()
        total = sum(each.cents for each in cart.items)
        session.execute(sa.text("UPDATE items SET cart_id = 2"))
        session.get(Item, 950, with_for_update=True)
        assert (cart.credit, item.cart.id) == (5, 2)
        return total

    with Client.from_env(resources={"carts": url}) as client:
        return {each: TestClient(app).post(f"/{each}").json() for each in stories}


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
    charge = raftcoord.step(name="charge")(lambda key: 1)
    charge.undo(lambda key, result: None)

    def record(name: str) -> None:
        seen[name] = [each.levelname for each in log.buffer]
        log.flush()

    @app.post("/<int:status>")
    @raft.atomic(rollback_statuses=[500])
    def pay(status: int) -> Any:
        raft.session.step(charge)
        db.session.rollback()
        return "", status

    for status in 302, 402:
        assert [app.test_client().post(f"/{status}").status_code for _ in range(2)] == [status] * 2
        record(f"{status} after undo")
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


def run_all(first_url: str, second_url: str, stories: list[str]) -> dict[str, Any]:
    from tests.integrations.click_programs import double_clicks

    return start_flask() | lock_carts(*stories) | collect_logs(first_url) | double_clicks(second_url)

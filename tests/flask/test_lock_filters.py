"""A lock keeps the login's filter whenever Python collects garbage, and warns if its own options remove it."""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import sqlalchemy as sa
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm

from raftcoord.flask import Raftcoord
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("each test imports Flask and SQLAlchemy in a new process")


class Base(orm.DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    cents = orm.mapped_column(sa.Integer, primary_key=True)
    cart_id = orm.mapped_column(sa.ForeignKey("carts.id"))
    cart = orm.relationship("Cart", back_populates="items")


class Cart(Base):
    __tablename__ = "carts"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    user_id = orm.mapped_column(sa.ForeignKey("users.id"))
    items = orm.relationship(Item, back_populates="cart")


class Payment(Base):
    __tablename__ = "payments"
    id = orm.mapped_column(sa.ForeignKey("users.id"), primary_key=True)


class User(Base):
    __tablename__ = "users"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    cart = orm.relationship(Cart, uselist=False)
    payments = orm.relationship(Payment)


IS_CHEAP = Item.cents < 1000
LOCK = sa.select(User).with_for_update()
OPTIONS = {
    "none": [],
    "other relationship": [orm.selectinload(User.payments)],
    "other class": [orm.with_loader_criteria(Payment, Payment.id > 0)],
    "same class": [orm.with_loader_criteria(Item, ~IS_CHEAP)],
    "repeated": [orm.selectinload(User.payments), orm.with_loader_criteria(Item, IS_CHEAP)],
}


def sum_carts(login: Any, view: Callable[[Any, Any], object], arguments: list[Any]) -> list[int]:
    """Run ``view(session, argument)`` in one request for each argument, and return the cart's totals afterwards."""
    app = Flask(__name__, instance_path=str(Path.cwd()))
    app.config.update(SQLALCHEMY_DATABASE_URI="sqlite:///shop.db", RAFTCOORD_URL="none")
    app.config.update(RAFTCOORD_WORKER=False, TESTING=True)
    db = SQLAlchemy(app)
    raft = Raftcoord(db, app)
    with app.app_context():
        Base.metadata.create_all(db.engine)
        db.session.add(User(cart=Cart(items=[Item(cents=950), Item(cents=50000)])))
        db.session.commit()

    @app.before_request
    def log_in() -> None:
        g.user = db.session.scalars(login).unique().one()

    @app.post("/<int:number>")
    @raft.atomic(timeout=60)
    def total(number: int) -> Any:
        view(db.session(), arguments[number])
        return {"cents": sum(each.cents for each in g.user.cart.items)}

    return [app.test_client().post(f"/{number}").get_json()["cents"] for number in range(len(arguments))]


def add_fee_and_lock(collects: bool) -> list[int]:
    def view(session: Any, fee: int) -> None:
        gc.disable()
        if collects:
            sa.event.listen(session.connection(), "before_cursor_execute", lambda *_: gc.collect())
        g.user.cart.items.append(Item(cents=fee))  # the back reference makes a cycle
        session.scalar(LOCK)

    login = sa.select(User).join(User.cart).join(Cart.items).where(IS_CHEAP)
    return sum_carts(login.options(orm.contains_eager(User.cart).contains_eager(Cart.items)), view, [50])


def test_collection_during_a_lock_keeps_the_filter(in_new_process: NewProcess) -> None:
    assert in_new_process(add_fee_and_lock, True) == [1000]
    assert in_new_process(add_fee_and_lock, False) == [1000]


def lock_with_options(*names: str) -> list[Any]:
    """Return the totals, and the number of warnings."""
    warnings = BufferingHandler(100)
    logging.getLogger("raftcoord.http").addHandler(warnings)
    login = sa.select(User).options(orm.with_loader_criteria(Item, IS_CHEAP))
    totals = sum_carts(login, lambda session, name: session.scalar(LOCK.options(*OPTIONS[name])), list(names))
    return [totals, len(warnings.buffer)]


def test_lock_warns_once_if_it_removes_the_logins_criteria(in_new_process: NewProcess) -> None:
    totals = [50950, 50950]
    assert in_new_process(lock_with_options, "other relationship", "other class") == [totals, 1]
    assert in_new_process(lock_with_options, "none", "same class", "repeated") == [[950, 50000, 950], 0]


def append_a_hidden_item_between_locks() -> list[int]:
    def view(session: Any, cents: int) -> None:
        lock = sa.select(Cart).filter_by(id=g.user.cart.id).options(*OPTIONS["other class"]).with_for_update()
        session.scalar(lock).items.append(Item(cents=cents))
        session.scalar(lock)

    return sum_carts(sa.select(User).options(orm.with_loader_criteria(Item, Item.cents > 0)), view, [-50])


def test_lock_does_not_filter_what_the_view_has_appended(in_new_process: NewProcess) -> None:
    """This view would lose its discount if a lock put the login's criteria back."""
    assert in_new_process(append_a_hidden_item_between_locks) == [50900]


def count_walks_of_criteria() -> int:
    """Return how often a lock lists the classes of the login's criteria. A mixin can have hundreds of classes."""

    def view(session: Any, count: int) -> None:
        session.execute(sa.insert(Item), [{"cents": cents, "cart_id": 1} for cents in range(count)])
        assert g.user.cart.items
        session.scalars(sa.select(Item).options(criteria).with_for_update()).all()

    option = orm.LoaderCriteriaOption
    criteria = orm.with_loader_criteria(Item, IS_CHEAP)
    with patch.object(option, "_all_mappers", autospec=True, side_effect=option._all_mappers) as walk:
        assert sum_carts(sa.select(User).options(criteria), view, [100]) == [5900]
    return walk.call_count


def test_warning_adds_no_walks_for_objects_without_collections(in_new_process: NewProcess) -> None:
    assert in_new_process(count_walks_of_criteria) <= 250  # about 210, and a further walk per item adds 100

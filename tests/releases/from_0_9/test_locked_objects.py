"""A lock keeps the login's filter, whenever Python collects garbage and whichever options the lock has."""

from __future__ import annotations

import gc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm

from raftcoord.flask import Raftcoord
from tests.releases.commits import RELEASE_0_8
from tests.releases.pairs import Pair

pytestmark = pytest.mark.slow("it runs programs on several releases")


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


def test_collection_during_a_lock_keeps_the_filter(pair: Pair) -> None:
    pair.changed(add_fee_and_lock, True, before=[51000], now=[1000], as_in=RELEASE_0_8)
    pair.same(add_fee_and_lock, False, result=[1000], as_in=RELEASE_0_8)


def lock_with_options(*names: str) -> list[int]:
    login = sa.select(User).options(orm.with_loader_criteria(Item, IS_CHEAP))
    return sum_carts(login, lambda session, name: session.scalar(LOCK.options(*OPTIONS[name])), list(names))


def test_lock_keeps_criteria_unless_it_has_its_own_for_that_class(pair: Pair) -> None:
    pair.changed(lock_with_options, "other relationship", "other class", before=[50950, 50950], now=[950, 950])
    pair.same(lock_with_options, "none", "same class", result=[950, 50000], as_in=RELEASE_0_8)


def lock_twice() -> list[int]:
    def view(session: Any, name: str) -> None:
        session.scalar(LOCK.options(*OPTIONS["same class"]))
        session.scalar(LOCK.options(*OPTIONS[name]))

    return sum_carts(sa.select(User), view, ["other relationship"])


def test_criteria_of_an_earlier_lock_are_not_kept(pair: Pair) -> None:
    pair.same(lock_twice, result=[50950])


def load_items_in_two_locks() -> list[int]:
    def view(session: Any, cents: int) -> None:
        lock = sa.select(Cart).filter_by(id=g.user.cart.id).options(orm.selectinload(Cart.items)).with_for_update()
        session.scalar(lock)
        session.execute(sa.insert(Item).values(cents=cents, cart_id=g.user.cart.id))
        session.scalar(lock)

    return sum_carts(sa.select(User).options(orm.with_loader_criteria(Item, IS_CHEAP)), view, [7])


def test_collection_that_a_lock_has_loaded_without_the_filter_is_refreshed(pair: Pair) -> None:
    pair.same(load_items_in_two_locks, result=[50957])


def read_items_between_two_locks() -> list[int]:
    def view(session: Any, cents: int) -> None:
        lock = sa.select(Cart).filter_by(id=g.user.cart.id).options(*OPTIONS["other class"]).with_for_update()
        assert session.scalar(lock).items
        session.execute(sa.insert(Item).values(cents=cents, cart_id=g.user.cart.id))
        session.scalar(lock)

    return sum_carts(sa.select(User).options(orm.with_loader_criteria(Item, IS_CHEAP)), view, [7])


def test_second_lock_refreshes_a_collection_with_the_kept_filter(pair: Pair) -> None:
    pair.changed(read_items_between_two_locks, before=[50957], now=[957])


def filter_items_between_locks() -> list[int]:
    bare_lock = sa.select(Cart).with_for_update()
    lock = bare_lock.options(*OPTIONS["other class"])

    def view(session: Any, queries: tuple[Any, Any]) -> None:
        narrowing, last_lock = queries
        cart = g.user.cart
        session.scalar(lock)
        session.scalar(narrowing)
        assert cart.items
        session.scalar(last_lock)

    with_and = sa.select(Cart).options(orm.selectinload(Cart.items.and_(IS_CHEAP)))
    with_criteria = bare_lock.options(orm.with_loader_criteria(Item, IS_CHEAP))
    login = sa.select(User).options(orm.with_loader_criteria(Item, Item.cents > 0))
    return sum_carts(login, view, [(with_and, bare_lock), (with_criteria, lock)])


def test_kept_criteria_do_not_replace_a_narrower_filter(pair: Pair) -> None:
    pair.same(filter_items_between_locks, result=[950, 950])


def repeat_the_logins_option() -> list[int]:
    cheap = orm.with_loader_criteria(Item, IS_CHEAP)
    lock = sa.select(Cart).with_for_update()

    def view(session: Any, _: None) -> None:
        cart = g.user.cart
        session.scalar(lock.options(*OPTIONS["other class"]))
        session.scalar(lock.options(cheap).execution_options(populate_existing=True))
        assert cart.items
        session.scalar(lock.options(orm.selectinload(Cart.items)))

    return sum_carts(sa.select(User).options(cheap), view, [None])


def test_lock_can_repeat_an_option_that_was_kept(pair: Pair) -> None:
    pair.same(repeat_the_logins_option, result=[950])


def log_in_with_several_limits() -> list[int]:
    limits = iter([1000, 60000, 1])
    login = sa.select(User)

    @sa.event.listens_for(orm.Session, "do_orm_execute")
    def add_limit(state: Any) -> None:
        if state.statement is login:
            limit = next(limits)
            state.statement = login.options(orm.with_loader_criteria(Item, lambda kind: kind.cents < limit))

    return sum_carts(login, orm.Session.scalar, [LOCK.options(*OPTIONS["other relationship"])] * 3)


def test_kept_criteria_have_the_parameters_of_their_request(pair: Pair) -> None:
    pair.changed(log_in_with_several_limits, before=[50950] * 3, now=[950, 50950, 0])


def load_hidden_rows() -> list[int]:
    def query_between_locks(session: Any) -> None:
        carts = sa.select(Cart).filter_by(id=g.user.cart.id)
        session.scalar(carts.options(*OPTIONS["other class"]).with_for_update())
        session.scalar(carts.options(orm.selectinload(Cart.items)))
        session.scalar(carts.with_for_update())

    def join_and_refresh(session: Any) -> None:
        joins = orm.joinedload(User.cart, innerjoin=True).joinedload(Cart.items, innerjoin=True)
        session.scalars(LOCK.options(joins)).unique().one()
        session.refresh(g.user)

    login = sa.select(User).options(orm.with_loader_criteria(Item, Item.cents < 0))
    return sum_carts(login, lambda session, view: view(session), [query_between_locks, join_and_refresh])


def test_criteria_are_not_kept_for_a_class_that_the_view_loads_without_them(pair: Pair) -> None:
    pair.same(load_hidden_rows, result=[50950, 50950])


def lock_repeatedly_with_a_listener() -> list[int]:
    """Return the total, and the number of the user's options. A listener filters every query, as for soft deletes."""
    counts = []

    @sa.event.listens_for(orm.Session, "do_orm_execute")
    def hide_free_items(state: Any) -> None:
        if state.is_select and not state.is_relationship_load and not state.is_column_load:
            state.statement = state.statement.options(orm.with_loader_criteria(Item, lambda kind: kind.cents > 0))

    def view(session: Any, locks: int) -> None:
        for _ in range(locks):
            session.scalar(LOCK)
        counts.append(len(sa.inspect(g.user).load_options))

    return sum_carts(sa.select(User).options(orm.with_loader_criteria(Item, IS_CHEAP)), view, [20]) + counts


def test_criteria_of_a_listener_neither_replace_the_filter_nor_accumulate(pair: Pair) -> None:
    pair.changed(lock_repeatedly_with_a_listener, before=[50950, 1], now=[950, 2])

"""A lock refreshes a related object's JSON value, unless the view has changed that value in place."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from flask import Flask, g, request
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm
from sqlalchemy.ext.mutable import MutableDict

from raftcoord import Unavailable
from raftcoord.flask import Raftcoord
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("each test runs nine requests in a new process")


class Base(orm.DeclarativeBase):
    pass


class Document:
    """A value whose hash and repr do not depend on its content."""

    def __init__(self, content: Any) -> None:
        self.content = content

    def __getitem__(self, key: str) -> Any:
        return self.content[key]


class DocumentType(sa.TypeDecorator[Any]):
    impl = sa.JSON
    cache_ok = True

    def process_bind_param(self, value: Any, dialect: Any) -> Any:
        return {"items": value["items"]}

    def process_result_value(self, value: Any, dialect: Any) -> Any:
        return Document(value)


class Cart(Base):
    __tablename__ = "carts"
    id = orm.mapped_column(sa.ForeignKey("users.id"), primary_key=True)
    plain = orm.mapped_column(sa.JSON, default={"items": []})
    custom = orm.mapped_column(DocumentType, default={"items": []})
    mutable = orm.mapped_column(MutableDict.as_mutable(sa.JSON()), default={"items": []})


class User(Base):
    __tablename__ = "users"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    cart = orm.relationship(Cart, uselist=False)


def lock_user(session: Any) -> None:
    session.scalars(sa.select(User).with_for_update()).one()


def flag_after_lock(session: Any, column: str) -> Any:
    getattr(g.user.cart, column)["items"].append("tea")
    lock_user(session)
    lock_user(session)
    orm.attributes.flag_modified(g.user.cart, column)
    return session.scalar(sa.select(getattr(Cart, column)))["items"]


def change_held_value_after_lock(session: Any, column: str) -> Any:
    value = getattr(g.user.cart, column)
    lock_user(session)
    value["items"].append("tea")
    orm.attributes.flag_modified(g.user.cart, column)
    return session.scalar(sa.select(getattr(Cart, column)))["items"]


def revert_flushed_change_before_lock(session: Any, column: str) -> Any:
    getattr(g.user.cart, column)["items"].append("tea")
    orm.attributes.flag_modified(g.user.cart, column)
    session.flush()
    getattr(g.user.cart, column)["items"].remove("tea")
    lock_user(session)
    orm.attributes.flag_modified(g.user.cart, column)
    return session.scalar(sa.select(getattr(Cart, column)))["items"]


def read_after_each_lock(session: Any, column: str) -> Any:
    assert g.user.cart is not None
    for item in "milk", "tea":
        session.connection().execute(sa.update(Cart).values({column: {"items": [item]}}))  # the ORM does not see it
        lock_user(session)
    return getattr(g.user.cart, column)["items"]


def run_view(name: str) -> list[list[str]]:
    """Return the view's result for each column, and for each place where the cart can be loaded."""
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=f"sqlite:///{Path.cwd()}/shop.db", RAFTCOORD_URL="none", TESTING=True)
    db = SQLAlchemy(app)
    raft = Raftcoord(db, app)

    @app.before_request
    def load_user() -> None:
        g.user = db.session.get(User, 1)
        g.must_fail = request.args["place"] == "retry"
        if request.args["place"] != "view":
            assert g.user.cart is not None

    @app.post("/")
    @raft.atomic(attempts=2, timeout=60)
    def view() -> Any:
        items = globals()[name](db.session, request.args["column"])
        if g.pop("must_fail", False):
            raise Unavailable("the first attempt fails")
        return items

    results = []
    for column in "plain", "custom", "mutable":
        for place in "hook", "view", "retry":
            with app.app_context():
                Base.metadata.drop_all(db.engine)
                Base.metadata.create_all(db.engine)
                db.session.add(User(id=1, cart=Cart()))
                db.session.commit()
            results.append(app.test_client().post(f"/?column={column}&place={place}").get_json())
    return results


def test_change_that_is_flagged_after_a_lock_is_stored(in_new_process: NewProcess) -> None:
    assert in_new_process(run_view, "flag_after_lock") == [["tea"]] * 9


def test_value_that_was_read_before_a_lock_can_be_changed_after_it(in_new_process: NewProcess) -> None:
    assert in_new_process(run_view, "change_held_value_after_lock") == [["tea"]] * 9


def test_change_back_to_the_first_content_is_stored(in_new_process: NewProcess) -> None:
    assert in_new_process(run_view, "revert_flushed_change_before_lock") == [[]] * 9


def test_unchanged_value_is_refreshed_by_each_lock(in_new_process: NewProcess) -> None:
    assert in_new_process(run_view, "read_after_each_lock") == [["tea"]] * 9

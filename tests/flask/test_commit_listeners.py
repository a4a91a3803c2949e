"""A commit listener receives the events that a related object collects before and after a view's ``commit()``."""

import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from flask import Flask, g
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm

from raftcoord.flask import Raftcoord
from tests.support.new_process import NewProcess


class Base(orm.DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallets"
    id = orm.mapped_column(sa.ForeignKey("users.id"), primary_key=True)
    cents = orm.mapped_column(sa.Integer, default=100)

    @orm.reconstructor
    def clear_events(self) -> None:
        self.events: list[int] = []

    def pay(self, cents: int) -> None:
        self.cents -= cents
        self.events = [*self.events, cents]


class User(Base):
    __tablename__ = "users"
    id = orm.mapped_column(sa.Integer, primary_key=True)
    wallet = orm.relationship(Wallet, uselist=False, lazy="joined")


def pay_in_several_commits(session: Any, published: list[int]) -> None:
    for cents in 1, 2:
        g.user.wallet.pay(cents)
        session.commit()
    wallet = session.get_one(Wallet, 1)
    wallet.pay(3)
    session.commit()


def publish_after_each_commit(session: Any, published: list[int]) -> None:
    def pay(wallet: Wallet, cents: int) -> None:
        wallet.pay(cents)
        session.commit()
        published.extend(wallet.events)
        wallet.clear_events()

    for cents in 1, 2, 3:
        pay(g.user.wallet, cents)


def publish_after_each_lock(session: Any, published: list[int]) -> None:
    session.commit()
    for cents in 1, 2, 3:
        g.user.wallet.pay(cents)
        session.execute(sa.select(User.id).with_for_update())
        published.extend(g.user.wallet.events)
        g.user.wallet.clear_events()
        session.expire(g.user)


def add_wallets(session: Any, last_id: int) -> None:
    session.add_all(User(id=number, wallet=Wallet()) for number in range(2, last_id + 1))
    session.flush()
    session.expire_all()


def remember_wallet_after_commit(session: Any, published: list[int]) -> None:
    add_wallets(session, 3)
    wallet = g.user.wallet
    wallet.pay(1)
    session.commit()
    wallet.sponsor = session.get_one(Wallet, 2)
    wallet.sponsor.sponsor = session.get_one(Wallet, 3)


def pay_from_end_of_chain(session: Any, published: list[int], length: int = 3) -> None:
    add_wallets(session, length)
    wallets = session.scalars(sa.select(Wallet).order_by(Wallet.id)).all()
    for wallet, sponsor in pairwise(wallets):
        wallet.sponsor = sponsor
    assert g.user.wallet is wallets[0]
    wallets[-1].pay(1)
    session.commit()


def pay_from_end_of_long_chain(session: Any, published: list[int]) -> None:
    pay_from_end_of_chain(session, published, length=sys.getrecursionlimit() + 100)


def pay_from_remembered_wallet(session: Any, published: list[int]) -> None:
    add_wallets(session, 2)
    g.user.wallet.sponsor = session.get_one(Wallet, 2)
    session.commit()
    g.user.wallet.pay(1)
    session.get_one(Wallet, 2).pay(1)
    session.commit()


def run_view(name: str) -> list[int]:
    """Return the published events."""
    app = Flask(__name__)
    app.config.update(SQLALCHEMY_DATABASE_URI=f"sqlite:///{Path.cwd()}/shop.db", RAFTCOORD_URL="none", TESTING=True)
    db = SQLAlchemy(app)
    raft = Raftcoord(db, app)
    published: list[int] = []
    with app.app_context():
        Base.metadata.create_all(db.engine)
        db.session.add(User(id=1, wallet=Wallet()))
        db.session.commit()

    @sa.event.listens_for(db.session, "after_commit")
    def publish(session: Any) -> None:
        for each in session:
            if isinstance(each, Wallet):
                assert each.cents <= 100  # a listener cannot load a missing column
                published.extend(each.events)
                each.clear_events()

    @app.before_request
    def log_in() -> None:
        g.user = db.session.get(User, 1)

    @app.post("/")
    @raft.atomic(timeout=60)
    def pay() -> str:
        globals()[name](db.session, published)
        return "paid"

    assert app.test_client().post("/").text == "paid"
    return published


@pytest.mark.slow("imports Flask and SQLAlchemy in a new process")
def test_listener_publishes_the_events_of_every_commit(in_new_process: NewProcess) -> None:
    assert in_new_process(run_view, "pay_in_several_commits") == [1, 2, 3]


@pytest.mark.slow("imports Flask and SQLAlchemy in a new process")
@pytest.mark.parametrize("view", ["publish_after_each_commit", "publish_after_each_lock"])
def test_events_that_the_view_has_removed_are_not_published_again(in_new_process: NewProcess, view: str) -> None:
    assert in_new_process(run_view, view) == [1, 2, 3]


@pytest.mark.slow("imports Flask and SQLAlchemy in a new process")
def test_object_in_an_unmapped_attribute_keeps_its_own_attributes(in_new_process: NewProcess) -> None:
    assert in_new_process(run_view, "pay_from_remembered_wallet") == [1, 1]


@pytest.mark.slow("imports Flask and SQLAlchemy in a new process")
@pytest.mark.parametrize(
    "view", ["remember_wallet_after_commit", "pay_from_end_of_chain", "pay_from_end_of_long_chain"]
)
def test_listener_can_read_every_object_behind_unmapped_attributes(in_new_process: NewProcess, view: str) -> None:
    assert in_new_process(run_view, view) == [1]

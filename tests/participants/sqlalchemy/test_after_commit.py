"""A session's ``after_commit`` listeners run after the request's real commit, and find what they find in plain code."""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import flask
import pytest
import sqlalchemy as sa
from sqlalchemy import event, orm

from raftcoord.participants.database import VoteNo
from raftcoord.types import Vote
from tests.participants.sqlalchemy.test_sqlalchemy_escapes import QUICK, SQLITE, Shop, on, on_each_stack, sell
from tests.participants.sqlalchemy.test_sqlalchemy_escapes import shop as shop


class Sale(orm.declarative_base()):  # type: ignore[misc]
    __tablename__ = "sales"
    id = sa.Column(sa.Integer, primary_key=True, autoincrement=False)


@on(*SQLITE, *QUICK, "scoped sqlite pysqlite", "flask sqlite pysqlite")
@pytest.mark.parametrize("commits_itself", [False, True])
def test_listener_runs_once_after_the_real_commit(shop: Shop, commits_itself: bool) -> None:
    tenant = ContextVar("tenant", default="")
    seen = []

    @event.listens_for(shop.stack.sessions, "after_commit")
    def announce(session: orm.Session) -> None:
        if sale := session.info.pop("sale", None):
            seen.append((sale.id, list(session) == [sale], tenant.get(), shop.list_sales()))

    def reserve(session: Any) -> None:
        tenant.set("acme")
        session.add(session.info.setdefault("sale", Sale(id=shop.calls)))
        if commits_itself:
            session.commit()
        if shop.calls == 1:
            raise VoteNo("sold out")
        if shop.calls == 2:
            raise sa.exc.OperationalError("", None, OSError(), connection_invalidated=True)  # it is retried

    assert [shop.order(reserve), shop.order(reserve)] == [Vote.no("sold out"), Vote.yes()]
    assert seen == [(3, True, "acme", [3])]


@on("sqlalchemy postgresql psycopg")
def test_listener_does_not_run_if_the_commit_fails(shop: Shop) -> None:
    seen: list[object] = []
    shop.stack.run_plainly(lambda db: db.execute(sa.text("CREATE TABLE seats (id INT UNIQUE INITIALLY DEFERRED)")))
    event.listen(shop.stack.sessions, "after_commit", seen.append)
    assert shop.order(lambda session: session.execute(sa.text("INSERT INTO seats VALUES (1), (1)"))) != Vote.yes()
    assert seen == []


@on_each_stack
def test_failing_listener_is_logged_and_keeps_the_vote(shop: Shop, caplog: pytest.LogCaptureFixture) -> None:
    event.listen(shop.stack.sessions, "after_commit", lambda _: 1 / 0)
    assert shop.order(lambda session: sell(session, 1)) == Vote.yes()
    assert (shop.calls, shop.list_sales()) == (1, [1])
    assert "ZeroDivisionError" in caplog.text


@on("flask sqlite pysqlite")
def test_listener_has_the_calls_application_context(shop: Shop) -> None:
    seen = []

    def reserve(session: Any) -> None:
        flask.g.buyer = "sandy"
        event.listen(session(), "after_commit", lambda own: seen.append((flask.g.buyer, session() is own)))

    assert shop.order(reserve) == Vote.yes()
    assert seen == [("sandy", True)]
    assert not shop.stack.sessions.registry.registry


@on(*SQLITE)
def test_listener_of_a_second_session_waits_too(shop: Shop) -> None:
    seen = []
    second_sessions = orm.sessionmaker(join_transaction_mode="create_savepoint")
    event.listen(second_sessions, "after_commit", lambda _: seen.append(shop.list_sales()))

    def reserve(session: Any) -> None:
        with second_sessions(bind=session.connection()) as second, second.begin():
            sell(second, 1)

    assert shop.order(reserve) == Vote.yes()
    assert seen == [[1]]


def replace_attribute(listen: Callable[..., Any], sent: list[int]) -> None:
    listen("before_commit", lambda session: setattr(session, "added", list(session.new)))
    listen("after_commit", lambda session: sent.extend(each.id for each in session.added))


def pop_entry(listen: Callable[..., Any], sent: list[int]) -> None:
    listen("after_flush", lambda session, _: session.info.setdefault("added", []).extend(session.new))
    listen("after_commit", lambda session: sent.extend(each.id for each in session.info.pop("added", ())))
    listen("after_rollback", lambda session: session.info.pop("added", None))


def clear_list(listen: Callable[..., Any], sent: list[int]) -> None:
    listen("after_flush", lambda session, _: session.info.setdefault("added", []).extend(session.new))
    listen("after_commit", lambda session: sent.extend(each.id for each in session.info.get("added", ())))
    listen("after_transaction_end", lambda session, ended: ended.parent or session.info.get("added", []).clear())


@on(SQLITE[0])
@pytest.mark.parametrize("collect", [replace_attribute, pop_entry, clear_list])
def test_listeners_collect_the_objects_of_several_commits(shop: Shop, collect: Callable[..., None]) -> None:
    def reserve(session: Any) -> None:
        session.commit()
        for number in (1, 2, 3, 4):
            session.add(Sale(id=number))
            if number == 3:
                session.flush()
                session.rollback()
            else:
                session.commit()

    sent: list[int] = []
    collect(lambda name, listener: event.listen(shop.stack.sessions, name, listener), sent)
    assert shop.order(reserve) == Vote.yes()
    assert sent == shop.list_sales() == [1, 2, 4]

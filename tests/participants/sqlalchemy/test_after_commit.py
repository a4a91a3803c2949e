"""A session's ``after_commit`` listeners run after the request's real commit, and find what they find in plain code."""

from collections import deque
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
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


def lost_connection() -> Exception:
    """Return an error after which the function is retried."""
    return sa.exc.OperationalError("", None, OSError(), connection_invalidated=True)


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
            raise lost_connection()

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
    listen("after_flush", lambda session, _: session.info.setdefault("kept", []).extend(session.new))
    listen("after_commit", lambda session: sent.extend(each.id for each in session.info.get("kept", ())))
    listen("after_transaction_end", lambda session, ended: ended.parent or session.info.get("kept", []).clear())


def fill_queue(listen: Callable[..., Any], sent: list[int]) -> None:
    queue = deque[Sale]()
    listen("after_flush", lambda session, _: queue.extend(session.new))
    listen("after_commit", lambda _: sent.extend(queue.popleft().id for _ in range(len(queue))))
    listen("after_rollback", lambda _: queue.clear())


@on_each_stack
@pytest.mark.parametrize("commits_itself", [False, True])
def test_listeners_publish_only_the_committed_objects(shop: Shop, commits_itself: bool) -> None:
    def reserve(session: Any) -> None:
        session.add_all([sale := Sale(id=shop.calls), Sale(id=shop.calls + 10)])
        if commits_itself:
            session.commit()
            assert sale.id == shop.calls
        if shop.calls < 3:
            session.flush()
            raise VoteNo("sold out") if shop.calls == 1 else lost_connection()

    sent: dict[Any, list[int]] = {each: [] for each in (replace_attribute, pop_entry, clear_list, fill_queue)}
    for collect, numbers in sent.items():
        collect(partial(event.listen, shop.stack.sessions), numbers)
    assert [shop.order(reserve), shop.order(reserve)] == [Vote.no("sold out"), Vote.yes()]
    assert list(sent.values()) == [[3, 13]] * len(sent)


def write_again(session: Any) -> None:
    sell(session, 2)
    session.commit()


def roll_back(session: Any) -> None:
    sell(session, 2)
    session.rollback()


def begin_with_listener(session: Any) -> None:
    event.listen(session, "after_begin", lambda own, *_: own.info.clear())
    session.get(Sale, 1)


@on(*SQLITE)
@pytest.mark.parametrize("then", [lambda session: session.add(Sale(id=2)), write_again, roll_back, begin_with_listener])
def test_second_transaction_is_refused_if_listeners_could_lose_data(shop: Shop, then: Callable[[Any], None]) -> None:
    def reserve(session: Any, save: str) -> None:
        session.execute(sa.delete(Sale))
        getattr(session, save)()
        then(session)

    assert shop.order(partial(reserve, save="commit")) == Vote.yes()
    stored = shop.list_sales()
    seen: list[object] = []
    event.listen(shop.stack.sessions, "after_commit", seen.append)
    assert "Call flush() instead" in shop.order(partial(reserve, save="commit")).reason
    assert (seen, shop.list_sales()) == ([], stored)
    assert shop.order(partial(reserve, save="flush")) == Vote.yes()
    assert len(seen) == 1

"""With one engine, or bound to a Connection, the Session behaves like SQLAlchemy's. With a second engine it commits
both atomically.
"""

import contextlib
import subprocess
import sys
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import event, select, text
from sqlalchemy import orm as sa_orm

from raftcoord import Client, InDoubt, LocalProtocolError, State
from raftcoord.config import Config
from raftcoord.integrations import sqlalchemy as integration
from raftcoord.integrations.sqlalchemy import Session
from tests.integrations import cookbook
from tests.integrations.recipes.model import Address, User
from tests.integrations.shop import Shop, in_doubt, spongebob
from tests.integrations.world import HookedClient
from tests.support.ports import CLOSED_PORT

ENGINE_EVENTS = (
    "begin",
    "savepoint",
    "rollback_savepoint",
    "release_savepoint",
    "commit",
    "rollback",
    "begin_twophase",
)


@pytest.fixture
def engines(shop: Shop) -> Any:
    return shop.engines()


@pytest.fixture
def nobody() -> Iterator[Client]:
    """A client without a node."""
    with Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"]) as made:
        yield made


def record_driver_calls(engine: Any, session: Any) -> list[str]:
    """Return the calls of the driver for a program with one engine."""
    events: list[str] = []
    for name in ENGINE_EVENTS:
        event.listen(engine, name, lambda *_, name=name: events.append(name))
    event.listen(engine, "before_cursor_execute", lambda *given: events.append(given[2].split()[0]))
    with session:
        session.add(User(name="one"))
        session.commit()
        with contextlib.suppress(ZeroDivisionError), session.begin_nested():
            session.add(User(name="two"))
            session.flush()
            raise ZeroDivisionError
        session.execute(text("NOTIFY something"))  # which cannot be prepared
        session.execute(text("CREATE TEMPORARY TABLE passing (id int)"))
        with session.begin_nested():
            session.add(User(name="three"))
        session.commit()
        session.add(User(name="four"))
        session.flush()
    return events


def test_single_engine_matches_plain_sqlalchemy(shop: Shop, nobody: Client) -> None:
    first, second = shop.engines()[0], shop.engines()[0]
    theirs = record_driver_calls(first, sa_orm.Session(first))
    ours = record_driver_calls(second, Session(second, client=nobody, timeout=0.001))
    assert ours == theirs
    assert ours.count("commit") == 2
    assert sorted(name for (name,) in shop.ledger.sql("SELECT name FROM user_account")) == [
        "one",
        "one",
        "three",
        "three",
    ]


def test_second_engine_can_join_in_rolled_back_savepoint(shop: Shop, client: Client, engines: Any) -> None:
    """The branch of the first one has started inside that savepoint, too."""
    with shop.sessions(client, engines).begin() as session:
        session.add(User(name="kept"))
        with contextlib.suppress(ZeroDivisionError), session.begin_nested():
            session.add(spongebob())
            session.flush()
            raise ZeroDivisionError
        session.add(Address(email_address="kept", user_id=1))
    assert session.outcome.committed
    assert shop.rows() == (1, 1)


@pytest.mark.parametrize("first", [User, Address])
def test_both_engines_are_committed_in_any_order(shop: Shop, client: Client, engines: Any, first: type[Any]) -> None:
    with shop.sessions(client, engines).begin() as session:
        session.scalars(select(first)).all()
        session.add(spongebob())
    assert client.resolve(session.txid).state is State.COMMITTED
    assert shop.rows() == (1, 1)


@pytest.mark.parametrize("end", ["commit", "rollback"])
@pytest.mark.parametrize("reads", [False, True])
def test_directly_ended_connection_is_not_enlisted(
    shop: Shop, client: Client, engines: Any, end: str, reads: bool
) -> None:
    """Its work is committed or lost, so it cannot be part of a transaction with later work."""
    with shop.sessions(client, engines)() as session:
        session.add(User(name="before"))
        session.flush()
        getattr(session.connection(bind_arguments={"mapper": User}), end)()
        assert not reads or session.txid is not None
        with pytest.raises(LocalProtocolError, match="was called directly"):
            session.commit() if reads else session.scalars(select(Address))
    assert shop.rows() == (1 if end == "commit" else 0, 0)


@pytest.mark.parametrize("target", ["engine", "session"])
def test_txid_is_none_during_single_engine_commit(shop: Shop, nobody: Client, engines: Any, target: str) -> None:
    """It would never be recorded, and resolve() would report committed work as aborted."""
    seen: list[Any] = []
    session = Session(engines[0], client=nobody)
    events, name = (engines[0], "commit") if target == "engine" else (session, "after_commit")
    event.listen(events, name, lambda *_: seen.append(session.txid))
    with session:
        session.add(User(name="alone"))
        session.commit()
        assert [*seen, session.txid] == [None, None]
    assert shop.rows() == (1, 0)


def test_single_engine_can_be_in_doubt_after_txid_read(shop: Shop, astray: HookedClient, engines: Any) -> None:
    session = Session(engines[0], client=astray)
    session.add(User(name="alone"))
    session.flush()
    txid = session.txid
    astray.after = in_doubt  # type: ignore[method-assign]
    with pytest.raises(InDoubt) as caught:
        session.commit()
    del astray.after
    assert caught.value.txid == txid
    assert shop.prepared(astray) == [txid]
    shop.resolve(astray)
    assert shop.rows() == (1, 0)


# -- bound to Connections, as tests of a program do it


@pytest.mark.parametrize("mode", ["create_savepoint", "conditional_savepoint", "rollback_only"])
def test_session_in_external_transaction_never_commits(shop: Shop, nobody: Client, engines: Any, mode: Any) -> None:
    """SQLAlchemy's recipe for test suites, with two databases.

    The tested program commits as usual, and no node is needed.
    """
    with engines[0].connect() as ledger, engines[1].connect() as orders:
        outer = ledger.begin(), orders.begin()
        binds = {User: ledger, Address: orders}
        for number in (1, 2):
            with Session(binds=binds, client=nobody, join_transaction_mode=mode) as session:
                session.add(spongebob())
                session.commit()
                assert session.txid is None
                assert session.outcome is None
                assert len(session.scalars(select(User)).all()) == number
        if mode == "create_savepoint":
            with Session(binds=binds, client=nobody, join_transaction_mode=mode) as session:
                session.add(spongebob())
                session.flush()
                session.rollback()
                assert len(session.scalars(select(Address)).all()) == 2
        for each in outer:
            each.rollback()
    assert shop.rows() == (0, 0)


def test_documented_rollback_fixture_works(
    shop: Shop, config: Config, nobody: Client, engines: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = SimpleNamespace(billing=engines[0], orders=engines[1], sessions=shop.sessions(nobody, engines))
    monkeypatch.setitem(sys.modules, "program", program)  # type: ignore[arg-type]
    recipe = cookbook.run("rolling_back", monkeypatch, config, shop, ("psycopg", "pymysql"))
    model = sys.modules["model"]
    with recipe.rolled_back() as session:
        session.add(model.User(name="patrick", addresses=[model.Address(email_address="p@example.org")]))
        session.commit()
        assert len(session.scalars(select(model.Address)).all()) == 1
    assert shop.rows() == (0, 0)


def test_sessions_can_share_one_transaction(shop: Shop, client: Client, engines: Any) -> None:
    """For example those of two libraries.

    They are bound to the connections of the outermost session, whose commit counts.
    """
    with shop.sessions(client, engines).begin() as outer:
        binds = {each: outer.connection(bind_arguments={"mapper": each}) for each in (User, Address)}
        for make in (sa_orm.Session, lambda **options: Session(client=client, **options)):
            with make(binds=binds, join_transaction_mode="create_savepoint") as inner:
                inner.add(spongebob())
                inner.commit()
                inner.add(spongebob())
                inner.flush()
                inner.rollback()
        assert shop.rows() == (0, 0)
    assert outer.outcome.committed
    assert shop.rows() == (2, 2)


def test_external_transaction_cannot_mix_with_engine(shop: Shop, client: Client, engines: Any) -> None:
    with engines[0].connect() as ledger:
        outer = ledger.begin()
        with Session(binds={User: ledger, Address: engines[1]}, client=client) as session:
            session.add(spongebob())
            with pytest.raises(LocalProtocolError, match="joined an outer transaction"):
                session.commit()
        if outer.is_active:
            outer.commit()
    assert shop.rows() == (0, 0)


def test_bound_connection_is_enlisted_if_supported(shop: Shop, client: Client, engines: Any) -> None:
    options: Any = {"client": client, "join_transaction_mode": "control_fully"}
    with engines[0].connect() as ledger:
        ledger.begin()
        with Session(binds={User: ledger, Address: engines[1]}, **options) as session:
            session.add(spongebob())
            session.commit()
            assert session.outcome is not None
    assert shop.rows() == (1, 1)
    with engines[1].connect() as orders, Session(binds={User: engines[0], Address: orders}, **options) as session:
        session.add(Address(email_address="alone", user_id=1))
        session.commit()
        session.add(Address(email_address="not alone", user_id=1))
        session.flush()
        with pytest.raises(LocalProtocolError, match="bind the session to the engine"):
            session.scalars(select(User))
    assert shop.rows() == (1, 2)


WITHOUT_GREENLET = """
import sys
sys.modules["greenlet"] = None  # as if it was not installed
import sqlalchemy
from raftcoord.integrations import sqlalchemy as ours
ours.attach(sqlalchemy.create_engine("sqlite:///ledger.db"), "ledger")
print(ours.Session.__name__)
"""


def test_sync_program_needs_no_greenlet() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_GREENLET], capture_output=True, text=True, check=False)
    assert done.stdout == "Session\n", done.stderr


def test_async_session_keeps_its_import_path() -> None:
    from raftcoord.integrations.sqlalchemy import AsyncSession

    assert AsyncSession.sync_session_class is Session
    with pytest.raises(AttributeError, match="no attribute 'Sessions'"):
        integration.Sessions  # noqa: B018

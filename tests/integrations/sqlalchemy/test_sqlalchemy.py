"""The model of SQLAlchemy's tutorial over two real databases: both commit or none, and the session behaves as usual."""

import contextlib
import gc
from contextlib import closing
from importlib.metadata import version
from typing import Any

import pytest
from packaging.version import Version
from sqlalchemy import Engine, create_engine, event, select, text, update
from sqlalchemy import orm as sa_orm
from sqlalchemy.exc import DBAPIError, IntegrityError, InvalidRequestError, OperationalError
from sqlalchemy.orm import scoped_session, sessionmaker
from sqlalchemy.pool import StaticPool

from raftcoord import Aborted, Client, ConfigError, InDoubt, LocalProtocolError, LockLost, State, TxId, Unavailable
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.fences import ensure_table
from raftcoord.integrations.sqlalchemy import Session, attach
from tests.databases.stale_lock import StaleLock
from tests.integrations import cookbook
from tests.integrations.recipes.model import Address, User
from tests.integrations.shop import Shop, abort_once, in_doubt, spongebob
from tests.integrations.world import HookedClient
from tests.support.ports import CLOSED_PORT
from tests.support.until import until


@pytest.fixture
def engines(shop: Shop) -> Any:
    return shop.engines()


@pytest.fixture
def made(shop: Shop, client: Client, engines: Any) -> Any:
    """A sessionmaker. The next test gets the pools' only connections, and nothing is left prepared."""
    made = shop.sessions(client, engines)
    yield made
    assert not shop.prepared(client)
    before = shop.rows()
    with made.begin() as session:
        session.add(spongebob())
    assert shop.rows() == (before[0] + 1, before[1] + 1)


def record_events(target: Any, *names: str) -> list[str]:
    """Records the events with these names."""
    events: list[str] = []
    for name in names:
        event.listen(target, name, lambda *_, name=name: events.append(name))
    return events


# -- as its users know it


def test_block_commits_both_databases(shop: Shop, client: Client, made: Any) -> None:
    with made.begin() as session:
        session.add(spongebob())
    assert shop.rows() == (1, 1)
    assert session.outcome.committed
    assert client.status(session.txid).state is State.COMMITTED


def test_all_commit_styles_commit_both_databases(shop: Shop, made: Any) -> None:
    with made() as session:
        assert session.txid is None
        session.add(spongebob())
        session.commit()
        first = session.txid
        user = session.scalars(select(User)).one()
        assert [address.email_address for address in user.addresses] == ["s@example.org"]
        user.addresses.append(Address(email_address="t@example.org"))
        session.commit()
        assert session.txid != first
        with session.begin():
            session.add(spongebob())
        with session.begin() as block:
            session.add(spongebob())
            block.commit()
        session.begin_nested()
        session.add(spongebob())
        session.commit()
        session.commit()
    scoped = scoped_session(made)
    scoped.add(spongebob())
    scoped.commit()
    scoped.remove()
    with made(twophase=True) as session:
        session.add(spongebob())
        session.prepare()
        session.commit()
    assert shop.rows() == (6, 7)


def test_all_rollback_styles_leave_no_rows(shop: Shop, client: Client, made: Any) -> None:
    with made() as session:
        for end in (session.rollback, session.close, session.reset, session.invalidate):
            session.add(spongebob())
            session.flush()
            end()
            assert client.status(session.txid).state is State.UNDECIDED
        with session.begin() as block:
            session.add(spongebob())
            session.flush()
            block.rollback()
    assert shop.rows() == (0, 0)


def test_single_engine_needs_decision_only_in_mariadb(shop: Shop, client: Client, made: Any) -> None:
    with made.begin() as session:
        session.add(User(name="alone"))
    assert (session.outcome, session.txid) == (None, None)
    with made.begin() as session:
        session.add(Address(email_address="a@example.org", user_id=1))
    assert session.outcome.committed
    assert client.resolve(session.txid).state is State.COMMITTED
    assert shop.rows() == (1, 1)


def test_reading_txid_records_single_engine_outcome(shop: Shop, client: Client, made: Any, engines: Any) -> None:
    with made.begin() as session:
        session.add(User(name="alone"))
        session.flush()
        txid = session.txid
    assert session.outcome.committed
    assert client.resolve(txid).state is State.COMMITTED
    seen: list[TxId] = []
    events = sessionmaker(class_=made.class_, **made.kw)
    event.listen(events, "after_flush", lambda session, _: seen.append(session.txid))
    with events.begin() as session:
        session.add(User(name="seen in an event"))
    assert seen == [session.txid]
    assert client.resolve(session.txid).state is State.COMMITTED
    assert shop.rows() == (2, 0)


def test_session_events_fire_with_readable_xid(shop: Shop, made: Any, engines: Any) -> None:
    seen: list[str] = []
    event.listen(engines[0], "prepare_twophase", lambda connection, xid: seen.append(str(xid)))
    made = sessionmaker(class_=made.class_, **made.kw)
    names = ("after_begin", "before_commit", "after_flush", "after_commit", "after_rollback")
    events = record_events(made, *names)
    with made.begin() as session:
        session.add(spongebob())
    assert events == ["before_commit", "after_begin", "after_begin", "after_flush", "after_commit"]
    assert seen == [f"{session.txid} ledger"]
    events.clear()
    with made() as session:
        session.add(spongebob())
        session.flush()
        session.rollback()
    assert events == ["after_begin", "after_begin", "after_flush", "after_rollback"]


def test_flush_error_at_commit_propagates(shop: Shop, made: Any) -> None:
    with made() as session:
        session.add_all([spongebob(), Address(email_address="nobody's")])
        with pytest.raises(IntegrityError):
            session.commit()
        session.rollback()
        session.add(spongebob())
        session.commit()
    with pytest.raises(IntegrityError), made.begin() as session:
        session.add_all([spongebob(), Address(email_address="nobody's")])
    assert shop.rows() == (1, 1)


def test_native_two_phase_transactions_still_work(shop: Shop, engines: Any) -> None:
    with engines[1].connect() as connection:
        begun = connection.begin_twophase("the-programs-own")
        connection.execute(text("INSERT INTO address (email_address, user_id) VALUES ('x', 1)"))
        begun.prepare()
        begun.commit()
    with engines[0].begin() as connection:
        connection.execute(text("INSERT INTO user_account (name) VALUES ('x')"))
    assert shop.rows() == (1, 1)


@pytest.mark.part("rest")  # needs MariaDB
def test_first_docs_example_runs(
    request: pytest.FixtureRequest, config: Config, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    cookbook.shown("first")
    # The shared shop's databases are registered under other resource names.
    shop = Shop(request.getfixturevalue("postgresql"), request.getfixturevalue("mariadb"), config)
    request.addfinalizer(shop.close)
    ran = cookbook.run("first", monkeypatch, config, shop, ("psycopg", "pymysql"))
    ran.client.close()
    ran.billing.dispose()
    ran.orders.dispose()
    assert capsys.readouterr().out.startswith(str(ran.session.txid))
    assert ran.session.outcome.committed
    assert shop.rows() == (1, 1)


# -- what goes wrong


def test_abort_rolls_back_session_and_raises(shop: Shop, astray: HookedClient) -> None:
    made = sessionmaker(class_=Session, **shop.sessions(astray).kw)
    events = record_events(made, "after_commit", "after_rollback")
    with made() as session:
        user = spongebob()
        session.add(user)
        abort_once(astray)
        with pytest.raises(Aborted) as caught:
            session.commit()
        assert (caught.value.txid, events) == (session.txid, ["after_rollback"])
        assert user not in session
    assert shop.rows() == (0, 0)


@pytest.mark.parametrize("block", [False, True])
def test_in_doubt_fires_no_rollback_event(shop: Shop, astray: HookedClient, block: bool) -> None:
    """A listener that undoes something after a rollback would undo committed work."""
    made: Any = sessionmaker(class_=Session, **shop.sessions(astray).kw)
    events = record_events(made, "after_commit", "after_rollback", "after_soft_rollback")
    user = spongebob()
    astray.after = in_doubt  # type: ignore[method-assign]

    def commit() -> Any:
        if block:
            with made.begin() as session:
                session.add(user)
        else:
            session = made()
            session.add(user)
            session.commit()

    with pytest.raises(InDoubt) as caught:
        commit()
    del astray.after
    assert events == []
    assert sa_orm.object_session(user) is None
    shop.resolve(astray)
    assert astray.resolve(caught.value.txid).state is State.COMMITTED
    assert shop.rows() == (1, 1)


def test_swallowed_statement_error_aborts(shop: Shop, made: Any) -> None:
    with made() as session:
        session.add(spongebob())
        session.flush()
        with contextlib.suppress(DBAPIError):
            session.connection(bind_arguments={"mapper": User}).execute(text("SELECT 1 / 0"))
        with pytest.raises(Aborted, match="savepoint"):
            session.commit()
    assert shop.rows() == (0, 0)


def test_swallowed_deadlock_aborts(shop: Shop, made: Any) -> None:
    shop.orders.sql("INSERT INTO address (id, email_address, user_id) VALUES (1, 'a', 1), (2, 'b', 1)")
    with closing(shop.orders.connect()) as rival, made() as session:
        rival.cursor().execute("SET innodb_lock_wait_timeout = 600")
        rival.cursor().execute(
            "INSERT INTO address (email_address, user_id) VALUES ('heavy', 1), ('er', 1), ('still', 1)"
        )
        rival.cursor().execute("UPDATE address SET user_id = 2 WHERE id = 2")
        session.add(User(name="spongebob"))
        session.execute(update(Address).where(Address.id == 1).values(user_id=3))
        rival._execute_command(3, "UPDATE address SET user_id = 2 WHERE id = 1")  # COM_QUERY, whose answer waits
        until(lambda: shop.orders.sql("SELECT 1 FROM information_schema.processlist WHERE info LIKE 'UPDATE address%'"))
        with contextlib.suppress(OperationalError):
            session.execute(update(Address).where(Address.id == 2).values(user_id=3))
        with pytest.raises(Aborted, match="deadlock"):
            session.commit()
    assert shop.rows()[0] == 0


@pytest.mark.parametrize("side", [0, 1])
def test_connection_lost_before_prepare_aborts(shop: Shop, made: Any, side: int) -> None:
    with made() as session:
        session.add(spongebob())
        session.flush()
        shop.cut(side)
        with pytest.raises(Aborted):
            session.commit()
    assert shop.rows() == (0, 0)


@pytest.mark.parametrize("sides", [(0,), (1,), (0, 1)])
def test_resolver_commits_after_disconnect(shop: Shop, astray: HookedClient, sides: tuple[int, ...]) -> None:
    def lose(txid: object) -> None:
        for side in sides:
            shop.cut(side)

    astray.after = lose  # type: ignore[method-assign]
    made = shop.sessions(astray)
    with made.begin() as session:
        session.add(spongebob())
    del astray.after
    assert session.outcome.committed
    shop.resolve(astray)
    assert shop.rows() == (1, 1)
    with made.begin() as session:
        session.add(spongebob())
    assert shop.rows() == (2, 2)


def test_session_with_two_engines_fails_if_cluster_is_unreachable(shop: Shop, engines: Any) -> None:
    with (
        Client.from_addresses([f"127.0.0.1:{CLOSED_PORT}"]) as nobody,
        shop.sessions(nobody, engines, timeout=0.2)() as session,
    ):
        session.add(User(name="lost"))
        session.flush()
        with pytest.raises(Unavailable):
            session.scalars(select(Address))
        with pytest.raises(InvalidRequestError):
            session.execute(text("SELECT 1"), bind_arguments={"mapper": Address})
        with pytest.raises(LocalProtocolError, match="nothing is committed"):
            session.commit()
        session.add(User(name="alone"))
        session.commit()
        session.add(User(name="known"))
        session.flush()
        assert session.txid is not None
        with pytest.raises(Unavailable):
            session.commit()
    assert shop.ledger.sql("SELECT name FROM user_account") == [("alone",)]


@pytest.mark.parametrize("side", [0, 1])
def test_failing_begin_listener_leaks_no_connection(shop: Shop, made: Any, engines: Any, side: int) -> None:
    def fail(*_: object) -> None:
        raise ZeroDivisionError

    event.listen(engines[side], "begin_twophase", fail)
    with made() as session:
        session.add(spongebob())
        with pytest.raises(ZeroDivisionError):
            session.commit()
    event.remove(engines[side], "begin_twophase", fail)
    assert shop.rows() == (0, 0)


@pytest.mark.filterwarnings("ignore:nested transaction already deassociated")  # SQLAlchemy's, of any session
@pytest.mark.parametrize("side", [0, 1])
@pytest.mark.parametrize("ends", ["rollback", "failed flush", "release"])
def test_interrupted_savepoint_release_or_rollback_prevents_commit(
    shop: Shop, made: Any, engines: Any, side: int, ends: str
) -> None:
    """For example, a time limit of a task queue interrupts it, and the program catches the exception and continues."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    def nested(session: Any) -> None:
        with session.begin_nested():
            session.add(spongebob())
            session.flush()
            if ends == "failed flush":
                session.execute(text("INSERT INTO user_account (id, name) VALUES (99, 'x')"), {}, **users)
                session.add(User(id=99, name="again"))
                session.flush()
            if ends == "rollback":
                raise ZeroDivisionError

    users: Any = {"bind_arguments": {"mapper": User}}
    name = "release_savepoint" if ends == "release" else "rollback_savepoint"
    with made() as session:
        session.add(spongebob())
        session.flush()
        event.listen(engines[side], name, interrupt)
        with pytest.raises(KeyboardInterrupt):
            nested(session)
        event.remove(engines[side], name, interrupt)
        with pytest.raises(LocalProtocolError, match="nothing is committed"):
            session.commit()
    assert shop.rows() == (0, 0)


# -- bad input


def test_unattached_engine_is_rejected(shop: Shop, client: Client, engines: Any) -> None:
    stranger = create_engine(shop.urls[1])

    class Routing(Session):
        def get_bind(self, mapper: Any = None, **options: Any) -> Engine:
            return stranger if mapper and mapper.class_ is Address else engines[0]

    for make in (
        sessionmaker(class_=Session, client=client, binds={User: engines[0], Address: stranger}),
        sessionmaker(class_=Routing, client=client),
    ):
        with make() as session:
            session.add(spongebob())
            with pytest.raises(LocalProtocolError, match=r"is not attached.*attach\(engine, NAME\)"):
                session.commit()
            session.rollback()
    stranger.dispose()
    assert shop.rows() == (0, 0)
    assert not shop.prepared(client)


def test_unknown_resource_name_is_rejected(shop: Shop, config: Config, engines: Any) -> None:
    assert config.path is not None
    path = config.path.with_name("named.yaml")
    path.write_text(config.to_yaml() + f"resources:\n  - {{name: ledger, url: '{shop.ledger.url}'}}\n")
    with Client.from_config(path) as named, shop.sessions(named, engines)() as session:
        session.add(spongebob())
        with pytest.raises(ConfigError, match=r"defines no resource 'orders', .* the resources are ledger"):
            session.commit()
    assert shop.rows() == (0, 0)


def test_attach_rejects_invalid_engine_or_name(engines: Any) -> None:
    assert attach(engines[0], "ledger") is engines[0]
    with pytest.raises(LocalProtocolError, match="already attached as 'ledger'"):
        attach(engines[0], "orders")
    with pytest.raises(LocalProtocolError, match=r"\[a-z0-9-\]|name"):
        attach(engines[0], "Ledger!")
    other = create_engine("sqlite://")
    other.dialect.driver = "pysqlcipher"
    with pytest.raises(LocalProtocolError, match=r"sqlite\+pysqlcipher is not supported; the supported drivers are"):
        attach(other, "cache")


def test_invalid_timeout_is_refused(shop: Shop, client: Client, engines: Any) -> None:
    with pytest.raises(LocalProtocolError, match="timeout"):
        shop.sessions(client, engines, timeout=0)()


@pytest.mark.skipif(Version(version("SQLAlchemy")) < Version("2.0.51"), reason="SQLAlchemy replaces the error")
def test_plain_twophase_session_rejects_attached_engines(shop: Shop, engines: Any) -> None:
    with sa_orm.Session(twophase=True, binds={User: engines[0], Address: engines[1]}) as session:
        session.add(spongebob())
        with pytest.raises(LocalProtocolError, match="only through raftcoord's Session"):
            session.commit()
    assert shop.rows() == (0, 0)


def test_autocommit_is_refused(shop: Shop, client: Client, engines: Any) -> None:
    for number in (0, 1):
        switched = list(engines)
        switched[number] = engines[number].execution_options(isolation_level="AUTOCOMMIT")
        with shop.sessions(client, tuple(switched))() as session:
            session.add(spongebob())
            with pytest.raises(LocalProtocolError, match="autocommit"):
                session.commit()
    assert shop.rows() == (0, 0)


def test_duplicate_branch_name_is_rejected(shop: Shop, client: Client) -> None:
    engine = attach(create_engine(shop.urls[0]), "ledger")
    again = engine.execution_options(stream_results=False)
    made: Any = sessionmaker(class_=Session, client=client, binds={User: engine, Address: again})
    with made() as session:
        session.scalars(select(User))
        with pytest.raises(LocalProtocolError, match="a branch named 'ledger' is already enlisted"):
            session.scalars(select(Address))
    engine.dispose()


def test_connection_shared_by_sessions_is_rejected(shop: Shop, client: Client, engines: Any) -> None:
    """The work of the first session would be committed with the second, and not with its own other half."""
    shared = attach(create_engine(shop.urls[0], poolclass=StaticPool), "ledger")
    made = shop.sessions(client, (shared, engines[1]))
    with made() as first, made() as second:
        first.add(User(name="first"))
        first.flush()
        second.add(spongebob())
        with pytest.raises(LocalProtocolError, match="another session's transaction"):
            second.commit()
    shared.dispose()
    assert shop.rows() == (0, 0)


@pytest.mark.filterwarnings(
    "ignore:transaction already deassociated"
)  # SQLAlchemy's, of any session that is treated so
@pytest.mark.parametrize("model", [User, Address])
@pytest.mark.parametrize("end", ["commit", "rollback", "COMMIT", "close", "invalidate"])
def test_ending_one_branch_directly_aborts_others(shop: Shop, made: Any, model: Any, end: str) -> None:
    """Whatever a program does to one connection of the session, the other one is not committed without it."""
    with made() as session:
        session.add(spongebob())
        session.flush()
        connection = session.connection(bind_arguments={"mapper": model})
        if end == "COMMIT":
            with contextlib.suppress(DBAPIError):  # MariaDB refuses it within XA
                connection.execute(text(end))
        elif end == "commit":
            with pytest.raises(LocalProtocolError, match=r"call session\.commit"):
                connection.commit()
        else:
            getattr(connection, end)()
        with contextlib.suppress(LocalProtocolError, Aborted, InvalidRequestError):
            session.commit()
            assert end == "COMMIT"
            assert model is Address
        session.close()
    users, addresses = shop.rows()
    if end == "COMMIT":
        assert users >= addresses  # in PostgreSQL the program itself has committed
    else:
        assert (users, addresses) == (0, 0)


@pytest.mark.parametrize("reset", ["rollback", None])
def test_dropped_session_leaves_no_open_branch(shop: Shop, client: Client, reset: str | None) -> None:
    engines = shop.engines(pool_reset_on_return=reset)
    session = shop.sessions(client, engines)()
    session.add(spongebob())
    session.flush()
    del session
    gc.collect()
    with shop.sessions(client, engines).begin() as session:
        session.add(spongebob())
    assert shop.rows() == (1, 1)
    assert not shop.prepared(client)


# -- fences


@pytest.fixture
def tokens(shop: Shop, client: Client) -> list[StaleLock]:
    """The tokens of two programs that have held the lock in turn. Both databases have fences."""
    found = []
    for bank in shop.all():
        with closing(drivers.connect(bank.url)) as session:
            ensure_table(session)
    for _ in range(2):
        with client.lock("sponge") as lock:
            found.append(StaleLock(lock.names, lock.token))
    return found


@pytest.mark.parametrize("name", ["ledger", "orders"])
def test_stale_lock_holder_commits_nothing(shop: Shop, made: Any, tokens: Any, name: str) -> None:

    def work(lock: StaleLock) -> Any:
        with made.begin() as session:
            session.add(spongebob())
            session.flush()
            session.fence(name, lock)
        return session.outcome

    first, second = tokens
    row = {"ledger": lambda: User(name="alone"), "orders": lambda: Address(email_address="a@example.org", user_id=1)}
    with made.begin() as session:
        session.fence(name, second)
        session.add(row[name]())
    assert (session.outcome is None) is (name == "ledger"), "only PostgreSQL commits without the nodes"
    before = shop.rows()
    with pytest.raises(LockLost, match="the transaction was not committed"):
        work(first)
    with made() as session:
        with contextlib.suppress(LockLost):
            session.fence(name, first)
        session.add(spongebob())
        with pytest.raises(LocalProtocolError, match="nothing is committed"):
            session.commit()
    assert shop.rows() == before
    assert work(second).committed
    assert shop.rows() == (before[0] + 1, before[1] + 1)


def test_fence_in_rolled_back_savepoint_aborts_transaction(shop: Shop, made: Any, tokens: Any) -> None:
    with made() as session:
        session.add(spongebob())
        session.flush()
        with contextlib.suppress(ZeroDivisionError), session.begin_nested():
            session.fence("ledger", tokens[1])
            raise ZeroDivisionError
        with pytest.raises(Aborted, match="the fence was rolled back"):
            session.commit()
    assert shop.rows() == (0, 0)


def test_fence_is_refused_if_session_cannot_enforce_it(
    shop: Shop, client: Client, made: Any, engines: Any, tokens: Any
) -> None:
    with made() as session, pytest.raises(LocalProtocolError, match="attached names are: ledger, orders"):
        session.fence("cellar", tokens[1])
    with engines[0].connect() as ledger, ledger.begin(), Session(ledger, client=client) as session:
        with pytest.raises(LocalProtocolError, match="joined an outer transaction"):
            session.fence("ledger", tokens[1])
        session.rollback()

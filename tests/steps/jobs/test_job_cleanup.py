"""Jobs and commands leave no transaction, context variable or signal handler behind."""

import asyncio
import os
import queue
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

import pytest
from sqlalchemy import MetaData, Table, create_engine, event, orm, select, text, update

import raftcoord
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("each test starts a program with a worker")

USER = ContextVar("user", default="nobody")
ACTIONS: dict[str, Callable[[], Any]] = {}
RESULTS: queue.SimpleQueue[Any] = queue.SimpleQueue()


def act(key: str, name: str) -> Any:
    return ACTIONS.pop(name, lambda: None)()


def echo(key: str, name: str) -> str:
    return name


class Shop:
    """Runs functions as jobs. Its worker has one thread."""

    def __init__(self, url: str) -> None:
        os.environ["RAFTCOORD_URL"] = "none"
        self.task, self.step = raftcoord.task(name="act")(act), raftcoord.step(name="echo")(echo)
        self.step.undo(act)
        self.client = raftcoord.Client.from_env(resources={"shop": url}, worker=True, worker_threads=1)
        self.engine = create_engine(url.replace("://", "+psycopg://"))
        self.db = orm.scoped_session(orm.sessionmaker(self.engine))
        self.db.execute(text("CREATE TABLE notes (note text)"))
        self.db.commit()

    def write(self, note: str, session: Any = None) -> None:
        (session or self.db).execute(text(f"INSERT INTO notes VALUES ('{note}')"))

    def notes(self) -> list[str]:
        with self.engine.connect() as connection:
            return sorted(connection.scalars(text("SELECT note FROM notes")))

    def schedule(self, action: Callable[[], Any]) -> None:
        ACTIONS[name := os.urandom(8).hex()] = action
        self.client.run(lambda tx: tx.after_commit(self.task, name), timeout=60)

    def ask_worker(self, action: Callable[[], Any]) -> Any:
        self.schedule(lambda: RESULTS.put(action()))
        return RESULTS.get(timeout=60)

    def undo(self, action: Callable[[], Any]) -> None:
        ACTIONS[name := os.urandom(8).hex()] = action
        with suppress(ValueError), self.client.transaction(timeout=60) as tx:
            tx.step(self.step, name)
            raise ValueError


def commit_after_failed_jobs(url: str) -> list[Any]:
    def fail(name: str) -> None:
        USER.set(name)
        shop.write(name)
        raise ConnectionError

    shop = Shop(url)
    shop.schedule(lambda: fail("task"))
    user = shop.ask_worker(lambda: shop.db.commit() or USER.get())
    shop.undo(lambda: fail("undo"))
    shop.db.commit()
    return [user, USER.get(), shop.notes()]


def commit_sessions_of_other_owners(url: str) -> list[str]:
    shop, proceed = Shop(url), threading.Event()
    USER.set("request")
    shop.undo(lambda: shop.write(f"undo of {USER.get()}"))
    shop.undo(lambda: 1 / 0)  # the request's session is already in its transaction
    shop.db.commit()

    with shop.engine.begin() as connection, orm.Session(connection) as joined:
        shop.write("outer", connection)
        shop.undo(lambda: joined.scalar(text("SELECT 1")) / 0)

    shared = orm.Session(shop.engine)
    shop.schedule(lambda: (RESULTS.put(shared.scalar(text("SELECT 1"))), proceed.wait()))
    RESULTS.get(timeout=60)
    shop.write("shared", shared)
    proceed.set()
    shop.ask_worker(shared.commit)

    async def outlive_job() -> None:
        with orm.Session(shop.engine) as own:
            shop.write("background", own)
            await asyncio.to_thread(shop.ask_worker, USER.get)
            own.commit()
        proceed.set()

    async def start_background_task() -> None:
        running.append(asyncio.create_task(outlive_job()))
        await asyncio.sleep(0)

    running: list[Any] = []
    proceed.clear()
    shop.schedule(start_background_task)
    assert proceed.wait(60)

    @contextmanager
    def commit_at_end(_: bool) -> Iterator[None]:
        yield
        shared.commit()

    async def leave_commit_to_hook() -> None:
        shop.write("hook", shared)

    raftcoord.job_context("commit", lambda: True, commit_at_end)
    shop.schedule(leave_commit_to_hook)
    shop.ask_worker(USER.get)
    return shop.notes()


def test_failed_job_leaves_nothing_behind(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(commit_after_failed_jobs, postgresql) == ["nobody", "nobody", []]
    notes = in_new_process(commit_sessions_of_other_owners, postgresql)
    assert notes == ["background", "hook", "outer", "shared", "undo of request"]


def read_object_that_a_job_has_cached(url: str) -> list[int]:
    class Account:
        amount: int

    shop = Shop(url)
    orm.registry().map_imperatively(Account, Table("accounts", MetaData(), autoload_with=shop.engine))
    cached = shop.ask_worker(lambda: shop.db.get(Account, "alice"))
    shop.ask_worker(shop.db.remove)
    return [cached.amount]


def test_job_that_only_reads_keeps_its_objects(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(read_object_that_a_job_has_cached, postgresql) == [100]


def export_in_batches(url: str) -> Any:
    """In older releases of SQLAlchemy, such as 2.0.44, a listener for ``do_orm_execute`` can make this query fail."""

    class Account:
        peers: Any

    def export() -> list[Any]:
        query = select(Account).filter_by(amount=100).options(orm.selectinload(Account.peers))
        with orm.Session(shop.engine) as session:
            first, *_ = session.scalars(query.execution_options(yield_per=10))
        return [first in first.peers, len(session.dispatch.do_orm_execute), "get_bind" not in vars(session)]

    shop = Shop(url)
    table = Table("accounts", MetaData(), autoload_with=shop.engine)
    peers = orm.relationship(Account, primaryjoin=table.c.amount == orm.remote(orm.foreign(table.c.amount)))
    orm.registry().map_imperatively(Account, table, properties={"peers": peers})
    return shop.ask_worker(export)


def test_job_streams_objects_with_their_relationships(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(export_in_batches, postgresql) == [True, 0, True]


def move_note_with_routing_session(url: str) -> list[list[str]]:
    """Return the notes in the shop and in its archive."""

    class RoutingSession(orm.Session):
        def using_bind(self, bind: Any) -> orm.Session:
            copy = RoutingSession()
            vars(copy).update(vars(self), bind=bind)
            return copy

    def move() -> None:
        with RoutingSession(shop.engine) as session, session.begin():
            shop.write("old", session.using_bind(archive))
            session.execute(text("DELETE FROM notes"))

    shop, archive = Shop(url), create_engine("sqlite:///archive.db")
    with archive.begin() as connection:
        connection.execute(text("CREATE TABLE notes (note text)"))
    shop.ask_worker(move)
    with archive.connect() as connection:
        return [shop.notes(), list(connection.scalars(text("SELECT note FROM notes")))]


def test_job_keeps_the_routing_of_a_copied_session(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(move_note_with_routing_session, postgresql) == [[], ["old"]]


def repeat_update_of_cached_object(url: str) -> int:
    """The update is the first statement of its transaction. Return the stored amount."""

    class Account:
        amount: Any

    def empty(fails: bool) -> None:
        if cached.amount:
            session.execute(update(Account).values(amount=0))
        if fails:
            raise ConnectionError
        session.commit()

    shop = Shop(url)
    orm.registry().map_imperatively(Account, Table("accounts", MetaData(), autoload_with=shop.engine))
    session = orm.Session(shop.engine, expire_on_commit=False)
    cached = session.get(Account, "alice")
    session.commit()
    shop.undo(lambda: empty(fails=True))
    empty(fails=False)
    return shop.db.get(Account, "alice").amount


def test_object_does_not_keep_the_value_of_a_rolled_back_update(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(repeat_update_of_cached_object, postgresql) == 0


def begin_in_listeners(url: str) -> list[str]:
    shop = Shop(url)
    session = orm.Session(shop.engine)
    event.listen(session, "after_transaction_end", lambda *_: session.begin())
    shop.write("restarted", session)
    shop.ask_worker(session.commit)

    tenant = orm.Session(shop.engine)
    event.listen(tenant, "do_orm_execute", lambda _: shop.write("listener", tenant.connection()))
    shop.undo(lambda: (shop.write("tenant", tenant), tenant.commit()))
    return shop.notes()


def test_listener_can_begin_a_transaction_in_a_job(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(begin_in_listeners, postgresql) == ["listener", "restarted", "tenant"]


def set_up_django() -> None:
    import django
    from django.conf import settings
    from django.core.management import call_command

    settings.configure(
        BASE_DIR=".",
        INSTALLED_APPS=["raftcoord.django"],
        RAFTCOORD={"URL": "none", "WORKER": False},
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}},
    )
    django.setup()
    call_command("migrate", verbosity=0)


def signal_worker_command(is_called: bool) -> int:
    """Send SIGTERM during ``--once``, and after it if a program has called it. Return how many the program receives."""
    set_up_django()
    from django.core.management import call_command, execute_from_command_line

    from raftcoord.django import atomic, tx

    signal.signal(signal.SIGTERM, lambda number, _: RESULTS.put(number))
    ACTIONS["stop"] = lambda: signal.raise_signal(signal.SIGTERM)
    with atomic():
        tx.after_commit(raftcoord.task(name="act")(act), "stop")
    if is_called:
        call_command("raftcoord_worker", "--once")
        signal.raise_signal(signal.SIGTERM)
    else:
        execute_from_command_line(["manage.py", "raftcoord_worker", "--once"])
    assert not ACTIONS
    return RESULTS.qsize()


def test_caller_of_worker_command_receives_its_signals(in_new_process: NewProcess) -> None:
    assert in_new_process(signal_worker_command, True) == 2
    assert in_new_process(signal_worker_command, False) == 0


def count_cache_backends() -> int:
    """Return how many backends, each with its own connections, three tasks of one thread use."""
    set_up_django()
    from django.core.cache import caches
    from django.core.management import call_command

    from raftcoord.django import atomic, tx

    task, backends = raftcoord.task(name="act")(act), list[Any]()
    with atomic():
        for name in "abc":
            ACTIONS[name] = lambda: backends.append(caches["default"])
            tx.after_commit(task, name)
    call_command("raftcoord_worker", "--once", "--threads=1")
    assert not ACTIONS
    return len(set(backends))


def test_jobs_of_one_thread_share_their_cache_connections(in_new_process: NewProcess) -> None:
    assert in_new_process(count_cache_backends) == 1

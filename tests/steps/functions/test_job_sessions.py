"""The cleaning between jobs frees their objects, and keeps what the program has set up."""

import asyncio
import gc
import logging
import os
import queue
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from importlib import import_module
from logging.handlers import BufferingHandler
from typing import Any
from weakref import WeakSet

import pytest
from sqlalchemy import create_engine, orm, select, update

import raftcoord
from tests.support.new_process import NewProcess

pytestmark = pytest.mark.slow("each test starts a program with a worker")

ACTIONS: dict[str, Callable[[], Any]] = {}
RESULTS: queue.SimpleQueue[Any] = queue.SimpleQueue()


class Base(orm.DeclarativeBase):
    pass


class Wallet(Base):
    __tablename__ = "wallets"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    cents: orm.Mapped[int]


def act(key: str, name: str) -> Any:
    return ACTIONS.pop(name, lambda: None)()


def echo(key: str, name: str) -> str:
    return name


class Shop:
    """Runs functions as jobs. Its worker has one thread."""

    def __init__(self) -> None:
        os.environ["RAFTCOORD_URL"] = "none"
        self.task, self.step = raftcoord.task(name="act")(act), raftcoord.step(name="echo")(echo)
        self.step.undo(act)
        self.engine = create_engine("sqlite:///shop.db")
        Base.metadata.create_all(self.engine)
        with orm.Session(self.engine) as session, session.begin():
            session.add(Wallet(id=1, cents=0))
        self.client = raftcoord.Client.from_env(resources={"shop": "sqlite:///shop.db"}, worker=True, worker_threads=1)

    def open_scope(self, **options: Any) -> Any:
        return orm.scoped_session(orm.sessionmaker(self.engine, **options))

    def run(self, action: Callable[[], Any]) -> None:
        """Run a task's first try, and wait until the next task has started."""
        for each in (action, lambda: RESULTS.put(None)):
            ACTIONS[name := os.urandom(8).hex()] = each
            with self.client.transaction(timeout=60) as tx:
                tx.after_commit(self.task, name)
        RESULTS.get(timeout=60)

    def set_cents(self, cents: int) -> None:
        with self.engine.begin() as connection:
            connection.execute(update(Wallet).values(cents=cents))


def read_after_deposit(shop: Shop, end: str) -> list[int]:
    """Return what the second job reads, and whether garbage was collected."""

    def read() -> None:
        wallet = db.scalars(select(Wallet).with_for_update()).one()
        wallet.cycle = wallet  # as with a relationship that is followed both ways
        found.append(wallet.cents)
        if end == "fail":
            raise TimeoutError
        getattr(db, end)()

    db, found, before = shop.open_scope(expire_on_commit=False), list[int](), gc.get_stats()[-1]["collections"]
    for cents in (0, 50):
        shop.set_cents(cents)
        shop.run(read)
    return [found[1], gc.get_stats()[-1]["collections"] > before]


def count_objects_of_failed_async_job(shop: Shop) -> int:
    async def fail() -> None:
        with orm.Session(shop.engine) as session:
            alive.add(wallet := session.scalars(select(Wallet)).one())
        ContextVar[Any]("current").set((session, wallet))
        raise ConnectionError

    alive = WeakSet[Wallet]()
    shop.run(fail)
    shop.run(lambda: asyncio.sleep(0))  # the event loop has then finished with the first job
    gc.collect()
    return len(alive)


def commit_with_zope(shop: Shop) -> list[int]:
    """Write after a task that reads, and after an undo that fails in the request. Return the writes that commit."""

    def write(cents: int) -> None:
        with suppress(Exception):
            db.get(Wallet, 1).cents = cents
            zope.commit()
            with shop.engine.connect() as connection:
                stored.extend(connection.scalars(select(Wallet.cents)))
        zope.abort()

    db, zope, stored = shop.open_scope(), import_module("transaction"), list[int]()
    import_module("zope.sqlalchemy").register(db)
    shop.run(lambda: db.scalar(select(1)))
    shop.run(lambda: write(1))
    ACTIONS["undo"] = lambda: db.scalar(select(1)) / 0
    with suppress(ValueError), shop.client.transaction(timeout=60) as tx:
        tx.step(shop.step, "undo")
        raise ValueError
    write(2)
    return stored


def run_jobs() -> dict[str, Any]:
    import sentry_sdk
    from sentry_sdk.integrations.threading import ThreadingIntegration

    gc.disable()
    gc.freeze()
    logging.getLogger("raftcoord.steps").addHandler(log := BufferingHandler(100))
    log.addFilter(lambda record: "remove()" in record.getMessage())
    events: list[Any] = []
    sentry_sdk.init(
        dsn="",
        default_integrations=False,
        integrations=[ThreadingIntegration()],
        before_send=lambda event, _: events.append(event),
    )
    sentry_sdk.set_tag("startup", "yes")
    shop = Shop()
    shop.run(lambda: sentry_sdk.set_tag("earlier job", "yes"))
    shop.run(lambda: sentry_sdk.capture_message("hello"))
    return {end: read_after_deposit(shop, end) for end in ("remove", "fail", "commit")} | {
        "warnings": len(log.buffer),
        "kept": count_objects_of_failed_async_job(shop),
        "zope": commit_with_zope(shop),
        "tags": sorted(events[0].get("tags", ())),
    }


def test_job_has_the_programs_setup_and_nothing_of_earlier_jobs(in_new_process: NewProcess) -> None:
    assert in_new_process(run_jobs) == {
        "remove": [50, False],
        "fail": [50, True],
        "commit": [50, True],
        "warnings": 1,
        "kept": 0,
        "zope": [1, 2],
        "tags": ["startup"],
    }


async def send_to_aiohttp(serve: Any) -> None:
    from aiohttp import test_utils, web

    async def view(_: Any) -> web.Response:
        await asyncio.to_thread(serve)
        return web.Response()

    (app := web.Application()).router.add_get("/", view)
    async with test_utils.TestClient(test_utils.TestServer(app)) as client:
        await client.get("/")


def start_worker_in_request(framework: str) -> list[str]:
    import sentry_sdk
    from sentry_sdk.integrations.threading import ThreadingIntegration
    from sentry_sdk.integrations.wsgi import SentryWsgiMiddleware

    def serve(*_: Any) -> list[bytes]:
        sentry_sdk.set_tag("user", "alice")
        Shop().run(lambda: sentry_sdk.capture_message("hello"))
        return []

    events: list[Any] = []
    options: Any = {"default_integrations": False, "integrations": [ThreadingIntegration()]}
    if framework == "aiohttp":
        options["integrations"].append(import_module("sentry_sdk.integrations.aiohttp").AioHttpIntegration())
    sentry_sdk.init(dsn="", before_send=lambda event, _: events.append(event), **options)
    sentry_sdk.set_tag("startup", "yes")
    if framework == "django":  # its first request imports the tasks
        import_module("django.conf").settings.configure(INSTALLED_APPS=["raftcoord.django"])
        import_module("django").setup()
    else:
        raftcoord.task(name="early")(echo)
    if framework == "aiohttp":  # its integration does not name the scope
        asyncio.run(send_to_aiohttp(serve))
    else:
        SentryWsgiMiddleware(serve)({"HTTP_HOST": "shop", "wsgi.url_scheme": "http"}, lambda *_: None)
    return [*events[0].get("tags", ()), *events[0].get("request", ())]


@pytest.mark.parametrize("framework", ["django", "aiohttp"])
def test_job_has_nothing_of_the_request_that_started_the_worker(in_new_process: NewProcess, framework: str) -> None:
    assert in_new_process(start_worker_in_request, framework) == ["startup"]

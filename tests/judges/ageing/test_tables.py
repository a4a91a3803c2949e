"""At four times the traffic, a periodic statement or a start reads at most about four times as much.

The traffic multiplies the live rows, the deleted ones, and those that expire between two clean-ups.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import closing, nullcontext
from functools import partial

import pytest

from raftcoord import Client, limits, testing
from raftcoord._internal.env import monotonic, wall_ms
from raftcoord.api.answers import FinishedSpan
from raftcoord.databases import drivers, fences
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.outbox import inbox, messages
from raftcoord.outbox.pages import MessagePager
from raftcoord.outbox.relay import OutboxRelay
from raftcoord.resolver.resource import Resource
from raftcoord.resolver.sweep import Sweep
from raftcoord.steps.home import overdue, setup, tables
from raftcoord.steps.home.choice import Home
from raftcoord.steps.home.store import Store
from raftcoord.steps.jobs.dispatcher import Dispatcher
from raftcoord.steps.jobs.other_databases import SiblingDatabases
from raftcoord.steps.jobs.pending import describe_unrunnable_jobs
from raftcoord.steps.jobs.restores import hold_copied
from raftcoord.steps.jobs.scheduler import Scheduler
from raftcoord.types import TxId
from tests.judges.ageing.reads import DAY_MS, analyze, check_growth, count_reads, count_rows, fill
from tests.outbox.programs import made
from tests.outbox.targets import Remembering, speaking

LIVE = 2_000
DELETED = 4_000
EXPIRED = 50
PAGE_ROWS = 5


@pytest.fixture
def new_url(kind: str, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Callable[[], str]:
    """Create databases. PostgreSQL is private, because other tests' transactions would keep dead rows visible."""
    server = "own_postgresql" if kind == "postgresql" else kind
    return lambda: made(request, server, tmp_path_factory.mktemp("aged"))


@pytest.fixture
def client() -> Iterator[Client]:
    """A private ledger with three aborted transactions, whose markers a sweep looks for.

    The shared ledger can have hundreds. PostgreSQL would then scan these small tables, which costs less than the index.
    """
    with testing.cluster() as cluster:
        client = cluster.client()
        for _ in range(3):
            client.resolve(TxId.new())
        yield client


def open_store(url: str) -> closing[Store]:
    return closing(Home([ResourceConfig.from_url("shop", url)]).open())


def get_session(store: Store, table: str) -> DriverSession:
    """Return the only session that the store uses for ``table``."""
    pool = store._home if table in tables.BRANCH_NAMES else store._journal
    return pool.run(lambda session: session)


def add_rows(store: Store, table: str, count: int, first_ms: int, state: str = "done") -> None:
    columns = dict.fromkeys(("request_key", "txid", "at_ms", "due_ms"), f"{first_ms} + seq") | {"scope": "''"}
    if table == tables.KEYS:
        columns |= {"fingerprint": "''"}
    if table in (tables.STEPS, tables.TASKS):
        columns |= {"id": columns["txid"], "name": "'mail'", "state": f"'{state}'", "owner": "''", "failures": "0"}
    if table == tables.STEPS:
        columns |= {"number": "1", "digest": "''", "settled_ms": "1"}
    fill(get_session(store, table), store.prefix + table, count, **columns)


def age(store: Store, table: str, scale: int, deleted_state: str = "done") -> None:
    session = get_session(store, table)
    if store.database.name == "postgresql":  # the others remove deleted rows without a vacuum
        add_rows(store, table, DELETED * scale, wall_ms() - DAY_MS, deleted_state)
        execute(session, f"DELETE FROM {store.prefix}{table}")
    add_rows(store, table, LIVE * scale, wall_ms() + DAY_MS)
    analyze(session, store.prefix + table)


def delete_expired(store: Store) -> None:
    while store.delete_expired():
        pass


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_deleting_expired_rows_grows_with_the_traffic(
    new_url: Callable[[], str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "JOB_PAGE_ROWS", PAGE_ROWS)
    names = (tables.KEYS, tables.ATTEMPTS, tables.STEPS, tables.TASKS)

    def measure(scale: int) -> dict[str, int]:
        counts = {}
        with open_store(new_url()) as store:
            for table in names:
                age(store, table, scale)
                delete_expired(store)  # an earlier clean-up has marked the index entries as dead
                add_rows(store, table, EXPIRED * scale, wall_ms() - 60_000)
                session = get_session(store, table)
                counts[table] = count_reads(partial(delete_expired, store), session)
                assert count_rows(session, store.prefix + table) == LIVE * scale
                if store.file is None:
                    execute(session, f"TRUNCATE {store.prefix}{table}")
        return counts

    check_growth(measure, linear=names)


@pytest.mark.parametrize("kind", ["sqlite"])
def test_next_clean_up_finds_rows_below_the_previous_one(new_url: Callable[[], str]) -> None:
    with open_store(new_url()) as store:
        add_rows(store, tables.TASKS, limits.JOB_PAGE_ROWS + 1, 1_000)
        assert store.delete_expired()
        add_rows(store, tables.TASKS, 1, -1)  # a cancelled task is due at 0
        assert not store.delete_expired()
        assert not store.delete_expired()
        assert not store.tasks.select("1 = 1")


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_worker_and_monitor_do_not_read_finished_jobs(kind: str, new_url: Callable[[], str]) -> None:
    def start(store: Store) -> None:
        store.run(lambda session: setup.create_tables(session, store.resource))
        store.refresh()
        hold_copied(store)
        assert not list(describe_unrunnable_jobs(store))

    def poll_from_zero(store: Store) -> None:
        scheduler = Scheduler(1, lambda *_: None, threading.Event())
        dispatcher = Dispatcher(store, SiblingDatabases([]), nullcontext, scheduler)
        for backlog in dispatcher.backlogs.values():
            backlog.scan_newest(store.now_ms())
        dispatcher.settle_claims()

    def count_overdue(store: Store) -> None:
        for jobs in (store.steps, store.tasks):
            assert overdue.count_pending_jobs(store, jobs, 1) == ([], [])

    def measure(scale: int) -> dict[str, int]:
        with open_store(new_url()) as store:
            age(store, tables.STEPS, scale, "open")
            age(store, tables.TASKS, scale, "waiting")
            sessions = [get_session(store, table) for table in (tables.TASKS, tables.STEPS)]
            fill(sessions[0], store.prefix + tables.CLAIMS, LIVE * scale, id="seq", owner="''")
            execute(sessions[0], f"DELETE FROM {store.prefix}{tables.CLAIMS}")
            poll_from_zero(store)
            works = (start, poll_from_zero, count_overdue)
            return {work.__name__: count_reads(partial(work, store), *sessions) for work in works}

    # PostgreSQL reads the index pages of the jobs that have finished since the last vacuum.
    check_growth(measure, linear=("start", "poll_from_zero", "count_overdue") if kind == "postgresql" else ())


@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_deleting_outbox_keys_grows_with_the_traffic(new_url: Callable[[], str]) -> None:
    def prune(relay: OutboxRelay, session: DriverSession) -> None:
        while not relay._prune_at:
            relay._prune_keys(session, 0.0)

    def measure(scale: int) -> dict[str, int]:
        url = new_url()
        relay = OutboxRelay(url, "orders", Remembering(), limits.OutboxBounds(page_rows=PAGE_ROWS))
        with speaking(url) as session:
            table = f"{messages.find_outbox_table(session)}_keys"
            at_ms = f"CASE WHEN MOD(seq, 50) = 0 THEN 1 ELSE {wall_ms()} END"
            fill(session, table, 5_000 * scale, topic="'orders'", message_key="md5(concat(seq))", at_ms=at_ms)
            analyze(session, table)
            reads = count_reads(partial(prune, relay, session), session)
            relay._close()
            assert count_rows(session, table) == 4_900 * scale
        return {"prune": reads}

    check_growth(measure, linear=("prune",))


@pytest.mark.parametrize("kind", ["postgresql"])
def test_outbox_key_that_is_used_after_the_search_is_kept(new_url: Callable[[], str]) -> None:
    with speaking(new_url()) as session:
        table = f"{messages.find_outbox_table(session)}_keys"
        fill(session, table, 3, topic="'orders'", message_key="seq", at_ms="1")
        prune = partial(messages.prune_keys, session, "orders", limits.OutboxBounds(page_rows=2), [])
        assert prune() == 2
        execute(session, f"UPDATE {table} SET at_ms = {wall_ms()}")
        assert prune() == 0


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_deleting_markers_grows_with_the_traffic(
    kind: str, new_url: Callable[[], str], client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "MARKS_FORGOTTEN_MAX", PAGE_ROWS)
    cluster = client.admin.node_info()["cluster"]

    def add_markers(session: DriverSession, count: int, digit: int) -> None:
        """Add markers whose time is a little after ``digit << 36``."""
        parts = (f"'rc1.{cluster}.00{digit}'", "(100000000 + seq)", f"'{'0' * 20}.aged'")
        columns = {"gid": " || ".join(parts), "at": "0"} if kind == "sqlite" else {"gid": f"concat({', '.join(parts)})"}
        fill(session, session.dialect.marks, count, **columns)

    def forget(sweep: Sweep, digit: int) -> None:
        while sweep.forget_markers(FinishedSpan(0, digit << 36)) == PAGE_ROWS:
            pass

    def measure(scale: int) -> dict[str, int]:
        url = new_url()
        with closing(drivers.connect(url)) as session:
            session.run(session.dialect.create_marker_table())
        config = ResourceConfig.from_url("aged", url)
        skipped_s = 0
        resource = Resource(config, frozenset([config.name]), client, safety_s=60, now=lambda: monotonic() + skipped_s)
        with closing(resource):
            assert resource.look() is not None
            sweep = resource._connection._ensure_connected()
            session = sweep._session
            table = session.dialect.marks
            add_markers(session, DELETED * scale, 1)
            execute(session, f"DELETE FROM {table} WHERE gid LIKE 'rc1.%'")
            add_markers(session, LIVE * scale, 3)
            kept = count_rows(session, table)
            add_markers(session, EXPIRED * scale, 2)
            analyze(session, table)
            forget(sweep, 2)
            counts = {
                "start": count_reads(resource._connection._ensure_owner_row, session),
                "sweep": count_reads(partial(resource.look, thorough=True), session),
                "delete": count_reads(partial(forget, sweep, 3), session),
            }
            assert count_rows(session, table) == kept
            add_markers(session, 1, 1)  # as if it was skipped during another resolver's deletion
            skipped_s = 3_601
            forget(sweep, 3)
            assert count_rows(session, table) == kept
        return counts

    check_growth(measure, linear=("delete",))


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_relay_does_not_read_its_backlog(kind: str, new_url: Callable[[], str]) -> None:
    def measure(scale: int) -> dict[str, int]:
        with speaking(new_url()) as session:
            table = messages.find_outbox_table(session)
            columns = dict.fromkeys(("id", "message_key", session.database.statements.outbox.body, "at_ms"), "seq")
            fill(session, table, 2 * LIVE * scale, topic="'orders'", **columns)
            execute(session, f"DELETE FROM {table} WHERE at_ms <= {LIVE * scale}")
            analyze(session, table)
            pages = MessagePager(session, table, "orders", limits.OutboxBounds())
            assert pages.read_oldest((), {}, 0)
            assert list(messages.read_oldest_messages(session))
            return {
                "page": count_reads(lambda: pages.read_oldest((), {}, 0), session),
                "oldest": count_reads(lambda: list(messages.read_oldest_messages(session)), session),
            }

    check_growth(measure, linear=("page", "oldest") if kind == "postgresql" else ())


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb"])
def test_fences_and_inbox_are_read_by_key(new_url: Callable[[], str]) -> None:
    def start(session: DriverSession) -> None:
        fences.ensure_table(session)
        inbox.ensure_inbox(session)

    def measure(scale: int) -> dict[str, int]:
        with closing(drivers.connect(new_url())) as session:
            start(session)
            prefix = session.dialect.home
            fill(session, prefix + fences.TABLE, LIVE * scale, name="seq", token="seq", uses="0")
            fill(session, prefix + inbox.TABLE, LIVE * scale, consumer="'mailer'", id="seq", at_ms="1")
            advance = fences.advance_fence(session.database, "7", 8, 1)
            return {
                "start": count_reads(partial(start, session), session),
                "fence": count_reads(partial(session.run, advance), session),
            }

    check_growth(measure)

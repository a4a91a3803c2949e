"""A held key causes no table scans, and skipping its messages hides no other message."""

import random
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord.databases.session import DriverSession, execute
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import OutboxMessage, put
from raftcoord.outbox.messages import find_outbox_table
from raftcoord.outbox.pages import MessagePager, RowId
from tests.outbox.programs import made, program, write
from tests.outbox.targets import speaking
from tests.support.until import until

HELD = {"held": 1}
BACKLOG = 2_000


def filled(session: DriverSession) -> MessagePager:
    table, rows = (
        find_outbox_table(session),
        ", ".join(f"('{n:032}', 'orders', 'held', '1', 0)" for n in range(BACKLOG)),
    )
    execute(session, f"INSERT INTO {table} (id, topic, message_key, body, at_ms) VALUES {rows}")
    return MessagePager(session, table, "orders", OutboxBounds())


def poll(pages: MessagePager, held: dict[str, int] = HELD) -> list[OutboxMessage]:
    """Read a page, advancing the clock past any reread delay."""
    return pages.read_oldest(held, held, time.monotonic_ns())


def effort_of_a_poll(session: DriverSession, pages: MessagePager) -> int:
    """Return the rows that the server reads; for SQLite, tens of instructions."""
    if session.database.name == "sqlite":
        ticks: list[None] = []
        session.connection.set_progress_handler(lambda: ticks.append(None), 10)
        poll(pages)
        return len(ticks)
    counters = {
        "postgresql": "SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables WHERE relname = 'rc_outbox'",
        "mariadb": "SHOW SESSION STATUS LIKE 'Handler_read%'",
    }[session.database.name]
    execute(session, "BEGIN")
    before = sum(int(row[-1]) for row in execute(session, counters, reads=True).rows)
    poll(pages)
    after = sum(int(row[-1]) for row in execute(session, counters, reads=True).rows)
    execute(session, "COMMIT")
    return after - before


@pytest.mark.parametrize(
    "kind", ["sqlite", "mariadb", *(pytest.param(each, marks=pytest.mark.nightly) for each in ("postgresql", "mysql"))]
)
def test_held_key_backlog_is_not_rescanned(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, kind, tmp_path)
    with speaking(url) as session:
        pages = filled(session)
        if kind == "mysql":  # it takes seconds to update the statistics of a new table
            execute(session, "ANALYZE TABLE rc_outbox", reads=True)
        until(lambda: effort_of_a_poll(session, pages) < 100)
        write(url, ["held", "bob", "held"])
        assert effort_of_a_poll(session, pages) < 100
        assert [each.key for each in poll(pages)] == ["bob"]
        assert poll(pages, {"bob": BACKLOG + 2})[0].number == 1, "a released key continues with its first message"


def test_late_commit_between_held_messages_is_found(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "postgresql", tmp_path)
    with speaking(url) as session, closing(program(url)) as early, closing(program(url)) as late:
        pages = filled(session)
        put(early, "orders", "held", 1)
        put(late, "orders", "bob", 1)  # a higher transaction id than any committed one, and a lower number
        put(early, "orders", "held", 2)
        early.commit()
        assert [poll(pages) for _ in range(3)] == [[]] * 3
        late.commit()
        assert [each.key for each in poll(pages)] == ["bob"]


def test_reused_sqlite_row_number_is_found(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "sqlite", tmp_path)
    with speaking(url) as session:
        pages = filled(session)
        assert poll(pages) == []
        execute(session, "DELETE FROM rc_outbox WHERE number > 1")
        write(url, ["bob"])
        assert [each.key for each in poll(pages) or poll(pages)] == ["bob"]


def test_scan_that_found_only_held_keys_is_repeated_after_delay(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "sqlite", tmp_path)
    with speaking(url) as session:
        pages = filled(session)
        assert not pages.read_oldest(HELD, {}, 0)
        write(url, ["bob"])
        assert not pages.read_oldest(HELD, {}, 0)
        assert pages.read_oldest(HELD, {}, 5)
        assert pages.read_oldest((), {}, 5), "a released key does not wait"


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "mariadb", "mysql"])
def test_page_matches_full_scan(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url, rng, held = made(request, kind, tmp_path), random.Random(1), dict[str, int]()
    with speaking(url) as session, ExitStack() as stack:
        writers = {key: stack.enter_context(closing(program(url))) for key in "abcde"}
        table = find_outbox_table(session)
        pages = MessagePager(session, table, "orders", OutboxBounds())
        for _ in range(1_500):
            key = rng.choice("abcde")
            put(writers[key], "orders", key, 1)
            if kind == "sqlite" or rng.random() < 0.7:
                writers[key].commit()
            if rng.random() < 0.1:
                held.pop(rng.choice("abcde"), None)
            rows = execute(session, f"SELECT number, message_key FROM {table} ORDER BY number", reads=True).rows
            page = poll(pages, held)
            assert [each.number for each in page] == [number for number, key in rows if key not in held][: pages.rows]
            for each in page:
                if rng.random() < 0.05:
                    held.setdefault(each.key, each.number)
            pages.delete([RowId(each.number, each.id) for each in page if each.number < held.get(each.key, 1 << 60)])

"""The outbox in each kind of database: messages belong to their transaction, and those of one key are sent in order."""

import asyncio
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import raftcoord.testing
from raftcoord import LocalProtocolError
from raftcoord._internal.env import wall_ms
from raftcoord.databases import registry
from raftcoord.databases.database import Statements
from raftcoord.databases.protocols import Statement
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import NotDelivered, OutboxMessage, messages, pages, put, relay
from raftcoord.outbox.inbox import ensure_inbox, is_new
from raftcoord.outbox.messages import read_backlog
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.outbox.programs import made, program
from tests.outbox.targets import Remembering, relaying, speaking
from tests.support.pages import block
from tests.support.until import until

KINDS = ("sqlite", "postgresql", "mariadb", pytest.param("mysql", marks=pytest.mark.nightly))


@pytest.fixture(params=KINDS)
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """A new database for the test."""
    return made(request, str(request.param), tmp_path)


@pytest.mark.part("quick")
def test_message_is_sent_only_after_commit(url: str) -> None:
    target = Remembering()
    with speaking(url) as other, closing(program(url)) as connection, relaying(url, target):
        put(connection, "orders", "alice", {"n": "it's \\ ä \u2028 %s"})
        connection.rollback()
        message = put(connection, "orders", "alice", {"n": "it's \\ ä \u2028 %s"})
        connection.commit()
        until(lambda: target.taken)
        assert [(each.id, each.topic, each.key) for each in target.taken] == [(message, "orders", "alice")]
        assert target.bodies("alice") == [{"n": "it's \\ ä \u2028 %s"}]
        until(lambda: not read_backlog(other))


def test_messages_are_sent_in_key_order_and_deleted(url: str) -> None:
    target = Remembering()
    with speaking(url) as other, closing(program(url)) as connection:
        for number in range(60):
            put(connection, "orders", f"k{number % 3}", number)
            put(connection, "letters", "k1", number)
            connection.commit()
        with relaying(url, target, bounds=OutboxBounds(page_rows=7)):
            until(lambda: len(target.taken) >= 60)
            until(lambda: [each[:2] for each in read_backlog(other)] == [("letters", 60)])
    for key in range(3):
        assert target.bodies(f"k{key}") == list(range(key, 60, 3))
    assert len(target.taken) == 60


def _two_writers(url: str, target: Remembering) -> list[Any]:
    """Run two writers of one key and return their messages in delivery order.

    The first writer commits after the second, unless the second is blocked.
    """
    with closing(program(url)) as first, closing(program(url)) as second, relaying(url, target):
        put(first, "orders", "alice", "first")

        def write() -> None:
            put(second, "orders", "alice", "second")
            second.commit()

        writing = threading.Thread(target=write)
        writing.start()
        writing.join(0.7)
        if not writing.is_alive():
            until(lambda: target.taken)
        first.commit()
        writing.join()
        until(lambda: len(target.bodies("alice")) == 2)
        return target.bodies("alice")


@pytest.mark.parametrize("kind", KINDS[1:])
def test_writers_of_same_key_are_serialized(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = made(request, kind, tmp_path)
    with speaking(url) as session:
        assert _two_writers(url, Remembering()) == ["first", "second"]
        real: Statements = session.database.statements
        without = replace(real, outbox=real.outbox._replace(in_turn=""))
        object.__setattr__(session.database, "statements", without)
        try:
            assert _two_writers(url, Remembering()) == ["second", "first"], "the test would not notice"
        finally:
            object.__setattr__(session.database, "statements", real)


def test_writer_waits_for_prepared_writer_of_same_key(postgresql: Any, request: Any, tmp_path: Path) -> None:
    url, target = made(request, "postgresql", tmp_path), Remembering()
    with speaking(url) as other, closing(program(url)) as second, relaying(url, target):
        with closing(program(url)) as first:
            put(first, "orders", "alice", "first")
            first.execute("PREPARE TRANSACTION 'in-doubt'")
        done = threading.Event()

        def write() -> None:
            put(second, "orders", "alice", "second")
            second.commit()
            done.set()

        writing = threading.Thread(target=write)
        writing.start()
        assert not done.wait(0.5)
        with closing(program(url)) as third:  # another key does not wait
            put(third, "orders", "bob", "third")
            third.commit()
        until(lambda: target.bodies("bob"))
        assert target.bodies("alice") == []
        other.execute(Statement("COMMIT PREPARED 'in-doubt'", outside=True))
        writing.join()
        until(lambda: len(target.bodies("alice")) == 2)
    assert target.bodies("alice") == ["first", "second"]


@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_concurrent_consumers_handle_each_message_once(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    """Each message is offered to two consumers, and exactly one of them handles it."""
    url, handled = made(request, kind, tmp_path), list[str]()
    ids = [uuid.uuid4().hex for _ in range(60)]

    def consume(part: list[str]) -> None:
        with closing(program(url)) as connection:
            for each in part:
                if is_new(connection, "mailer", each):
                    connection.cursor().execute("SELECT 1")
                    handled.append(each)
                connection.commit()

    with speaking(url) as session:
        ensure_inbox(session)
        with ThreadPoolExecutor(6) as consumers:
            parts = [ids[start::3] for start in range(3)]
            for done in [consumers.submit(consume, part) for part in parts + parts]:
                done.result()
    assert sorted(handled) == sorted(ids)


@pytest.mark.slow("starts a server, kills it and starts it again")
@pytest.mark.parametrize("kind", ["mariadb", pytest.param("postgresql", marks=pytest.mark.nightly)])
def test_prepared_message_keeps_order_after_crash(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restart, MariaDB only restores locks on rows that a prepared transaction has changed.

    The previous transaction used the same key in the same millisecond.
    """
    monkeypatch.setattr(messages, "time", SimpleNamespace(time_ns=lambda: 1_750_000_000_000_000_000))
    server, words, target = (
        DatabaseServer(kind, durable=True),
        registry.get_database(kind).statements.by_hand,
        Remembering(),
    )
    assert words is not None
    try:
        server.start()
        url = server.create_database("shop")
        with speaking(url), closing(program(url)) as first, closing(first.cursor()) as cursor:
            put(first, "orders", "alice", "first")
            first.commit()
            for sql in words.begin:
                cursor.execute(sql.format("in-doubt"))
            put(first, "orders", "alice", "second")
            for sql in words.prepare:
                cursor.execute(sql.format("in-doubt"))
            server.kill()
        server.start()
        with speaking(url) as other, closing(program(url)) as last, relaying(url, target):

            def write() -> None:
                put(last, "orders", "alice", "third")
                last.commit()

            writing = threading.Thread(target=write)
            writing.start()
            writing.join(0.7)
            if not writing.is_alive():
                until(lambda: len(target.bodies("alice")) == 2)
            other.execute(Statement(words.commit.format("in-doubt"), outside=True))
            writing.join()
            until(lambda: len(target.bodies("alice")) == 3)
    finally:
        server.stop()
    assert target.bodies("alice") == ["first", "second", "third"]


@pytest.mark.parametrize("kind", KINDS[1:])
def test_writer_with_another_key_does_not_wait(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, kind, tmp_path)
    with speaking(url), closing(program(url)) as first, closing(program(url)) as second:
        with closing(second.cursor()) as cursor:
            cursor.execute(registry.get_database(kind).statements.lock_wait(1_000))
            second.commit()
        for key in ("b", "d"):
            put(first, "orders", key, 1)
            first.commit()
        for mine, others in (("b", "acd"), ("c2", ("c1", "c3", "a", "e"))):  # the existing lines, and the new ones
            put(first, "orders", mine, 1)
            for key in others:
                put(second, "orders", key, 2)
            second.commit()
            first.commit()


class Letters(DatabaseParticipant):
    """Sends a letter when its transaction is committed, because that cannot be undone."""

    def reserve(self, connection: Any, payload: Any) -> None:
        pass

    def confirm(self, connection: Any, payload: Any) -> None:
        put(connection, "letters", payload, "thank you")

    def cancel(self, connection: Any, payload: Any) -> None:
        pass


def test_participant_can_send_messages_in_confirm(url: str) -> None:
    with speaking(url) as other:
        letters, txid, undone = Letters("letters", url), TxId.new(), TxId.new()
        letters.prepare(txid, "alice")
        letters.prepare(undone, "bob")
        assert read_backlog(other) == []
        letters.commit(txid)
        letters.abort(undone)
        letters.commit(txid)
        assert [each[:2] for each in read_backlog(other)] == [("letters", 1)]
        letters.close()


def test_relay_keeps_sqlite_journal_mode(tmp_path: Path) -> None:
    (tmp_path / "shop.db").touch()
    url, target = f"sqlite:///{tmp_path}/shop.db", Remembering()
    with speaking(url) as other, closing(program(url)) as connection, relaying(url, target):
        put(connection, "orders", "alice", 1)
        connection.commit()
        until(lambda: target.taken and not read_backlog(other))
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("delete",)


def test_only_one_of_two_relays_sends(url: str) -> None:
    target = Remembering()
    with speaking(url), closing(program(url)) as connection, relaying(url, target), relaying(url, target):
        for number in range(100):
            put(connection, "orders", f"k{number % 4}", number)
            connection.commit()
        until(lambda: len(target.taken) >= 100)
    for key in range(4):
        assert target.bodies(f"k{key}") == list(range(key, 100, 4))
    assert len(target.taken) == 100, "both have sent"


def test_overlapping_relays_preserve_order(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A relay that has lost its database does not notice that another one has taken over."""
    kind = registry.database_for_url(url)
    assert kind is not None
    real = kind.statements
    object.__setattr__(kind, "statements", replace(real, outbox=real.outbox._replace(alone="SELECT 1 WHERE {0} = {0}")))
    target = Remembering()
    try:
        with speaking(url), closing(program(url)) as connection, relaying(url, target), relaying(url, target):
            for number in range(100):
                put(connection, "orders", f"k{number % 4}", number)
                connection.commit()
            until(lambda: len({each.id for each in target.taken}) == 100)
    finally:
        object.__setattr__(kind, "statements", real)
    for key in range(4):
        assert target.bodies(f"k{key}") == list(range(key, 100, 4))


def test_timed_out_key_keeps_backoff_when_another_key_recovers(tmp_path: Path) -> None:
    """The target may still work on the message. It must not get the next one of that key before it has finished."""
    (tmp_path / "shop.db").touch()
    url, target, tries = f"sqlite:///{tmp_path}/shop.db", Remembering(), []

    def refuses(message: OutboxMessage) -> str:
        tries.append(message.key)
        if message.key == "alice":
            raise NotDelivered("no answer in time", pause_s=3_600)
        return "it is down" if tries.count("bob") == 1 else ""

    target.refuses = refuses
    with speaking(url) as other, closing(program(url)) as connection, relaying(url, target):
        put(connection, "orders", "alice", 1)
        connection.commit()
        until(lambda: tries)
        for number in range(3):
            put(connection, "orders", "bob", number)
            connection.commit()
            until(lambda: [each.messages for each in read_backlog(other)] == [1])
    assert target.bodies("bob") == [0, 1, 2]
    assert tries.count("alice") == 1


def test_refused_message_delays_only_its_key(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    bounds = OutboxBounds(report_ms=200, retry_ms_min=50, retry_ms_max=200)
    url, target, letters = f"sqlite:///{tmp_path}/shop.db", Remembering(), Remembering()
    (tmp_path / "shop.db").touch()
    target.refuses = lambda message: "it is down" if message.key == "alice" else ""
    with speaking(url) as other, closing(program(url)) as connection:
        for number in range(1_200):
            put(connection, "orders", "alice", number)
            put(connection, "orders", "bob", number)
        put(connection, "letters", "alice", "dear")
        connection.commit()
        with relaying(url, target, bounds=bounds), relaying(url, letters, "letters", bounds):
            until(lambda: len(target.bodies("bob")) == 1_200 and letters.taken)
            assert target.bodies("alice") == []
            until(lambda: "1 keys are held back, 1200 messages are waiting, the oldest for" in caplog.text)
            assert "holds back key alice while other keys continue: it is down" in caplog.text
            target.refuses = lambda message: ""
            until(lambda: len(target.bodies("alice")) == 1_200)
            until(lambda: not read_backlog(other))
    assert target.bodies("alice") == list(range(1_200))


def test_message_is_retried_after_any_adapter_exception(tmp_path: Path) -> None:
    """This includes CancelledError, which async libraries raise at shutdown and which is not an Exception."""
    url, target = f"sqlite:///{tmp_path}/shop.db", Remembering()
    (tmp_path / "shop.db").touch()

    def fail_once(message: OutboxMessage) -> str:
        target.refuses = lambda message: ""
        raise asyncio.CancelledError

    target.refuses = fail_once
    with speaking(url), closing(program(url)) as connection:
        put(connection, "orders", "alice", 1)
        connection.commit()
        with relaying(url, target):
            until(lambda: target.bodies("alice") == [1])


def test_keys_equal_by_collation_are_sent_serially(url: str) -> None:
    """MariaDB ignores spaces at the end of a text when it compares."""
    target, tried = Remembering(), list[str]()

    def refuses(message: OutboxMessage) -> str:
        tried.append(message.key)
        if message.key == "alice ":
            until(lambda: tried.count("alice") > 5)
        return "" if message.key == "alice " or tried.count("alice") > 8 else "not now"

    target.refuses = refuses
    with speaking(url) as other, closing(program(url)) as connection:
        for key in ("alice", "alice "):
            put(connection, "orders", key, key)
            connection.commit()
        with relaying(url, target, bounds=OutboxBounds(retry_ms_min=1, retry_ms_max=2)):
            until(lambda: not read_backlog(other))
    assert sorted(each.key for each in target.taken) == ["alice", "alice "]


def test_relay_tries_no_new_keys_while_too_many_keys_are_failing(tmp_path: Path) -> None:
    bounds = OutboxBounds(held_keys_max=5, page_rows=5, retry_ms_min=50, retry_ms_max=100)
    url, target, tried = f"sqlite:///{tmp_path}/shop.db", Remembering(), set()
    (tmp_path / "shop.db").touch()

    def refuses(message: Any) -> str:
        tried.add(message.key)
        return "it is down"

    target.refuses = refuses
    with speaking(url), closing(program(url)) as connection:
        for number in range(50):
            put(connection, "orders", f"k{number}", number)
        connection.commit()
        with relaying(url, target, bounds=bounds):
            until(lambda: len(tried) >= 5)
            threading.Event().wait(0.5)
            assert len(tried) <= 10
            target.refuses = lambda message: ""
            until(lambda: len(target.taken) == 50)


def test_relay_memory_is_bounded_with_slow_target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A relay that is killed for its memory would read the same messages again, and never send them."""
    bounds = OutboxBounds(page_bytes=100_000, held_bytes_max=300_000)
    url, target, real, read, slow = (
        f"sqlite:///{tmp_path}/shop.db",
        Remembering(),
        pages.execute,
        [0],
        threading.Event(),
    )
    (tmp_path / "shop.db").touch()

    def execute(session: Any, *statements: str, reads: bool = False) -> Any:
        result = real(session, *statements, reads=reads)
        if "body" in statements[-1]:
            read[0] += sum(len(row[3]) for row in result.rows)
        return result

    monkeypatch.setattr(pages, "execute", execute)
    target.refuses = lambda message: "" if slow.wait() else "never"
    with speaking(url), closing(program(url)) as connection:
        for number in range(100):
            put(connection, "orders", f"k{number}", "x" * 20_000)
        connection.commit()
        with relaying(url, target, bounds=bounds):
            until(lambda: read[0] > 300_000)
            threading.Event().wait(0.5)
            held = read[0]
            slow.set()
            until(lambda: len(target.taken) == 100)
    assert held < 800_000


def test_message_is_sent_only_if_distributed_transaction_commits(tmp_path: Path) -> None:
    resources = {}
    for name in ("ledger", "orders"):
        (tmp_path / name).touch()
        resources[name] = f"sqlite:///{tmp_path}/{name}"
    target = Remembering()
    with raftcoord.testing.cluster(resources=resources) as cluster, cluster.client() as client:
        with speaking(resources["ledger"]), speaking(resources["orders"]) as other:
            other.execute(Statement("CREATE TABLE bought (name TEXT)"))
        for ends_well in (False, True):
            with (
                closing(program(resources["ledger"])) as first,
                closing(program(resources["orders"])) as second,
                suppress(ZeroDivisionError),
                client.transaction() as tx,
            ):
                put(tx.enlist(first, "ledger"), "letters", "alice", {"well": ends_well})
                tx.enlist(second, "orders").execute("INSERT INTO bought VALUES ('tea')")
                1 / ends_well
        with relaying(resources["ledger"], target, "letters"):
            until(lambda: target.taken)
    assert target.bodies("alice") == [{"well": True}]


# -- topics without a relay


def test_unserved_topic_is_reported(url: str, caplog: pytest.LogCaptureFixture) -> None:
    with speaking(url), closing(program(url)) as connection:
        for number in range(3):
            put(connection, "letters", "alice", number)
        connection.commit()
        with relaying(url, Remembering(), bounds=OutboxBounds(report_ms=50)):
            until(
                lambda: (
                    "letters: this relay does not serve it, and its messages are waiting (3, the oldest" in caplog.text
                )
            )
    assert "Add --to letters=URL, or start a relay for the topic" in caplog.text


def test_only_stalled_topics_are_reported(url: str, caplog: pytest.LogCaptureFixture) -> None:
    """Another relay sends the letters.

    The bills were written long ago, but their transaction has only now been committed.
    """
    unserved, bounds = relay.UnservedTopics(["orders", "news"]), OutboxBounds(report_ms=60_000)

    def write(*topics: str) -> None:
        for topic in topics:
            put(connection, topic, "alice", 1)
        connection.commit()

    def reported(now: float) -> list[str]:
        caplog.clear()
        unserved.report(other, now, bounds)
        return [record.getMessage().split()[2] for record in caplog.records]

    with speaking(url) as other, closing(program(url)) as connection:
        write("orders", "news", "letters", "parcels", "parcels")
        assert reported(100) == []
        other.execute(
            Statement(f"DELETE FROM {messages.find_outbox_table(other)} WHERE topic = 'letters'", outside=True)
        )
        write("letters", "bills")  # SQLite uses the number of the deleted letter again
        other.execute(
            Statement(f"UPDATE {messages.find_outbox_table(other)} SET at_ms = 1 WHERE topic = 'bills'", outside=True)
        )
        assert reported(159) == [], "a minute has not passed"
        assert reported(161) == ["parcels:"]
        assert reported(222) == ["bills:", "letters:", "parcels:"]


# -- bad input


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[Any]:
    (tmp_path / "shop.db").touch()
    url = f"sqlite:///{tmp_path}/shop.db"
    with speaking(url), closing(program(url)) as made:
        yield made


@pytest.mark.parametrize(
    ("given", "why"),
    [
        (("Orders", "k", 1), "topic 'Orders' is not a name"),
        (("orders", "", 1), "the message key '' is invalid: use 1 to 200 printable characters"),
        (("orders", "k" * 201, 1), "use 1 to 200"),
        (("orders", "a\nb", 1), "use 1 to 200"),
        (("orders", 7, 1), "use 1 to 200"),
        (("orders", "k", object()), "JSON cannot represent the message"),
        (("orders", "k", float("nan")), "JSON cannot represent the message"),
        (("orders", "k", "x" * (1 << 20)), "send a reference to the content"),
    ],
)
def test_invalid_input_is_refused_and_nothing_is_written(connection: Any, given: Any, why: str) -> None:
    with pytest.raises(LocalProtocolError, match=why):
        put(connection, *given)
    assert connection.execute("SELECT count(*) FROM rc_outbox").fetchone() == (0,)


def test_missing_table_error_suggests_outbox_init(url: str) -> None:
    with closing(program(url)) as connection, pytest.raises(Exception, match="rc_outbox") as raised:
        put(connection, "orders", "alice", 1)
    assert raised.value.__notes__ == [
        "If the outbox tables are missing, create them with `raftcoord outbox init RESOURCE`"
    ]


def test_connection_in_autocommit_is_refused(connection: Any) -> None:
    connection.isolation_level = None
    with pytest.raises(LocalProtocolError, match="is in autocommit mode with no open transaction"):
        put(connection, "orders", "k", 1)
    connection.execute("BEGIN")
    put(connection, "orders", "k", 1)


# -- after weeks


@pytest.mark.parametrize("kind", KINDS[1:])
def test_single_use_keys_do_not_accumulate(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    """A program that needs no order uses a new key for each message.

    A hundred of these a second must be deleted as fast.
    """
    url = made(request, kind, tmp_path)
    with speaking(url) as other:
        table = f"{messages.find_outbox_table(other)}_keys"
        rows = ", ".join(f"('orders', 'k{number}', 1)" for number in range(60))
        other.execute(Statement(f"INSERT INTO {table} VALUES {rows}", outside=True))
        with relaying(url, Remembering(), bounds=OutboxBounds(page_rows=7)):
            left = Statement(f"SELECT count(*) FROM {table}", reads=True, outside=True)
            until(lambda: other.execute(left).rows[0][0] == 0, 10)


def test_only_recent_keys_are_left_for_the_relay_to_search(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    with speaking(made(request, "postgresql", tmp_path)) as other:
        table = f"{messages.find_outbox_table(other)}_keys"
        day = f"SELECT 'orders', n, {wall_ms()} - n * 60000::bigint FROM generate_series(0, 24 * 60) n"
        other.execute(Statement(f"INSERT INTO {table} {day}", outside=True))
        while messages.prune_keys(other, "orders", OutboxBounds()):
            pass
        assert 0 < other.execute(Statement(f"SELECT count(*) FROM {table}", reads=True, outside=True)).rows[0][0] <= 11


def test_documented_inbox_cleanup_keeps_recent_ids(request: pytest.FixtureRequest, tmp_path: Path) -> None:
    url = made(request, "postgresql", tmp_path)
    with speaking(url) as other, closing(program(url)) as connection:
        ensure_inbox(other)
        for days in (0, 29, 31):
            assert is_new(connection, "mailer", str(days))
            connection.execute(f"UPDATE raftcoord.rc_inbox SET at_ms = at_ms - {days * 86_400_000} WHERE id = '{days}'")
        connection.execute(block("sql", "DELETE FROM raftcoord.rc_inbox"))
        assert [is_new(connection, "mailer", str(days)) for days in (0, 29, 31)] == [False, False, True]


def test_key_pruning_does_not_block_writers(
    mariadb: Any, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """MariaDB locks every row that a locking query has read."""
    url, real, wrote = made(request, "mariadb", tmp_path), messages.execute, list[str]()
    with speaking(url) as other, closing(program(url)) as connection:
        with closing(connection.cursor()) as cursor:
            cursor.execute(registry.get_database("mariadb").statements.lock_wait(1_000))
        for key in ("a", "b", "c"):
            put(connection, "orders", key, 1)
        connection.commit()
        other.execute(Statement("UPDATE rc_outbox_keys SET at_ms = 1 WHERE message_key = 'c'", outside=True))

        def execute(session: Any, *statements: str, reads: bool = False) -> Any:
            result = real(session, *statements, reads=reads)
            if reads:
                put(connection, "orders", "b", 2)
                connection.commit()
                wrote.append(statements[-1])
            return result

        monkeypatch.setattr(messages, "execute", execute)
        assert messages.prune_keys(other, "orders", OutboxBounds()) == 1
    assert len(wrote) == 2


def test_retry_looks_up_message_by_number_instead_of_key(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """There is no index of the keys. A search for a key would read all waiting messages each time."""
    real, said, target = pages.execute, list[str](), Remembering()

    def execute(session: Any, *statements: str, reads: bool = False) -> Any:
        said.append(statements[-1])
        return real(session, *statements, reads=reads)

    monkeypatch.setattr(pages, "execute", execute)
    target.refuses = lambda message: "not now" if message.key == "alice" else ""
    with speaking(url), closing(program(url)) as connection:
        for number in range(20):
            put(connection, "orders", "alice", number)
            connection.commit()
        with relaying(url, target, bounds=OutboxBounds(retry_ms_min=1, retry_ms_max=2)):
            until(lambda: sum("AND number IN (" in sql for sql in said) > 3)
            target.refuses = lambda message: ""
            until(lambda: len(target.taken) == 20)
    assert not [sql for sql in said if "message_key IN (" in sql and "rc_outbox " in sql]
    assert target.bodies("alice") == list(range(20))

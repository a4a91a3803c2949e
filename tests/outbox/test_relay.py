"""The relay slows down for a target in trouble, sends batches, and sends only while it has its lock."""

import json
import subprocess
import threading
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftcoord.databases.session import execute
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import NotDelivered, OutboxMessage, TargetBusy, last_errors
from raftcoord.outbox.adapters import KafkaTopic
from raftcoord.outbox.interface import BatchAdapter
from raftcoord.outbox.messages import read_unsent_messages
from raftcoord.outbox.pages import MessagePager
from raftcoord.outbox.sender import THREADS
from tests.databases.connections import nightly
from tests.databases.proxy import Proxy
from tests.outbox.brokers import Nats, Redis
from tests.outbox.programs import made, write
from tests.outbox.targets import Remembering, relaying, speaking
from tests.support.kill_harness import RAFTCOORD
from tests.support.ports import CLOSED_PORT
from tests.support.until import until


@pytest.fixture
def url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    url = made(request, getattr(request, "param", "sqlite"), tmp_path)
    with speaking(url):
        return url


def test_busy_target_pauses_all_keys(url: str) -> None:
    target, tried = Remembering(), []

    def refuses(sent: OutboxMessage) -> str:
        tried.append(sent)
        raise TargetBusy("too many requests", pause_s=3_600)

    target.refuses = refuses
    write(url, map(str, range(100)))
    with speaking(url) as other, relaying(url, target, bounds=OutboxBounds(error_refresh_ms=1)):
        first = until(lambda: last_errors.read(other)["orders"])
        until(lambda: last_errors.read(other)["orders"].at_ms > first.at_ms)
    assert first.text == "too many requests"
    assert len(tried) <= THREADS


def test_always_busy_message_does_not_block_others(url: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raftcoord.outbox")
    target = Remembering()

    def refuses(sent: OutboxMessage) -> str:
        if sent.key == "0" and len(target.taken) < 99:
            raise TargetBusy("unavailable", pause_s=0.01)
        return ""

    target.refuses = refuses
    write(url, map(str, range(100)))
    with relaying(url, target, bounds=OutboxBounds(retry_ms_min=1, retry_ms_max=10)):
        until(lambda: "orders has recovered" in caplog.text)
    assert len(target.taken) == 100


@pytest.mark.nightly
def test_one_success_does_not_release_all_held_keys(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    target, tried, pauses_ms = Remembering(), list[str](), iter([1])
    monkeypatch.setattr("raftcoord.outbox.relay.backoff", lambda *_: next(pauses_ms, 3_600_000))

    def refuses(sent: OutboxMessage) -> str:
        tried.append(sent.key)
        if sent.key == "alice" and tried.count("alice") == 2:
            write(url, map(str, range(50)))
            until(lambda: len(tried) == 52)
            return ""
        return "" if sent.key == "last" else "no"

    target.refuses = refuses
    write(url, ["alice"])
    with relaying(url, target):
        until(lambda: len(tried) >= 54)
        write(url, ["last"])
        until(lambda: target.bodies("last"))
    assert len(tried) == 55


class Batches(BatchAdapter):
    """Refuses the message with the body 25 once."""

    def __init__(self) -> None:
        self.batches: list[Sequence[OutboxMessage]] = []
        self.target = Remembering()
        self._errors = {"25": NotDelivered("not now")}

    def send_many(self, messages: Sequence[OutboxMessage]) -> list[NotDelivered | None]:
        self.batches.append(messages)
        self.target.taken += [each for each in messages if each.body not in self._errors]
        return [self._errors.pop(each.body, None) for each in messages]

    def cancel(self) -> None:
        pass

    def close(self) -> None:
        pass


@pytest.mark.parametrize(("batch_bytes", "longest"), [(1_000, 10), (4, 4)])
def test_rejected_batch_message_keeps_key_order(url: str, batch_bytes: int, longest: int) -> None:
    adapter = Batches()
    write(url, "0123456789" * 10)
    with relaying(url, adapter, bounds=OutboxBounds(retry_ms_min=1, batch_bytes=batch_bytes)):
        until(lambda: len(adapter.target.taken) == 100)
    assert [adapter.target.bodies(str(key)) for key in range(10)] == [list(range(key, 100, 10)) for key in range(10)]
    assert max(map(len, adapter.batches)) == longest


def test_subclass_that_overrides_send_gets_every_message(url: str) -> None:
    class Changing(Batches):
        def send(self, message: OutboxMessage) -> None:
            super().send(message._replace(body="7"))

    write(url, "ab")
    with relaying(url, adapter := Changing()):
        until(lambda: [each.body for each in adapter.target.taken] == ["7", "7"])


def test_adapter_can_reuse_broker_send_method(url: str) -> None:
    broker = Batches()
    write(url, "ab")
    with relaying(url, SimpleNamespace(send=broker.send, close=broker.close)):
        until(lambda: len(broker.target.taken) == 2)


@pytest.mark.parametrize(
    ("kind", "retry_after"), [(TargetBusy, None), (NotDelivered, "0.01"), (TargetBusy, "Monday"), (TargetBusy, "inf")]
)
def test_non_numeric_retry_delay_is_ignored(url: str, kind: Any, retry_after: str | None) -> None:
    target, errors = Remembering(), [kind("too many requests", retry_after)]

    def refuses(_: OutboxMessage) -> str:
        if errors:
            raise errors.pop()
        return ""

    target.refuses = refuses
    write(url, "a")
    with relaying(url, target, bounds=OutboxBounds(retry_ms_min=1)):
        until(lambda: target.taken)


def test_reused_message_number_keeps_order(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """SQLite reuses numbers after a deletion by hand, and a server after a failover that lost transactions."""
    monkeypatch.setattr("raftcoord.outbox.pages._FLOOR_UPDATE_INTERVAL_S", 0)
    target = Remembering()

    def refuses(sent: OutboxMessage) -> str:
        if sent.id == poisoned:
            with speaking(url) as other:
                execute(other, "DELETE FROM rc_outbox WHERE message_key = 'a'")
            write(url, "aaaa")
            raise NotDelivered("no", pause_s=0.15)  # the floor rises above the new messages
        return "no" if sent.key == "held" else ""

    target.refuses = refuses
    write(url, ["held", "gap", "gap", "a"])
    with speaking(url) as session:
        execute(session, "DELETE FROM rc_outbox WHERE message_key = 'gap'")
        poisoned = read_unsent_messages(session)[-1].id
    with relaying(url, target):
        until(lambda: 3 in target.bodies("a"))
    assert target.bodies("a") == [0, 1, 2, 3]


@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_relay_sends_messages_even_if_reading_them_is_slow(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    adapter, reads, oldest = Batches(), list[None](), MessagePager.read_oldest

    def slowly(*arguments: Any) -> list[OutboxMessage]:
        reads.append(None)
        return oldest(*arguments)

    monkeypatch.setattr(MessagePager, "read_oldest", slowly)
    monkeypatch.setattr("raftcoord.outbox.topic_lock.monotonic", lambda: len(reads) * OutboxBounds().lock_idle_s * 0.6)
    write(url, "a")
    with relaying(url, adapter):
        until(lambda: adapter.batches or len(reads) > 20)
    assert adapter.batches


def test_held_key_limit_is_logged(url: str, caplog: pytest.LogCaptureFixture) -> None:
    target = Remembering()
    target.refuses = lambda _: "no"
    write(url, "ab")
    with relaying(url, target, bounds=OutboxBounds(held_keys_max=2, report_ms=1)):
        until(lambda: "2 keys are held back" in caplog.text)
    assert "cannot send messages with other keys" in caplog.text


def behind(proxy: Proxy, url: str) -> str:
    return url.replace(f":{urlsplit(url).port}/", f":{proxy.port}/")


@pytest.mark.slow("the old relay must time out")
@pytest.mark.parametrize("fault", [Proxy.silence, Proxy.close])
@pytest.mark.parametrize("url", ["postgresql", *nightly("mariadb", "mysql")], indirect=True)
def test_standby_takes_over_and_old_relay_stops(url: str, fault: Any, caplog: pytest.LogCaptureFixture) -> None:
    first, second, began = Remembering(), Remembering(), threading.Event()

    def after_the_takeover(_: OutboxMessage) -> str:
        began.set()
        until(lambda: len(second.taken) == 10)
        return ""

    first.refuses = after_the_takeover
    caplog.set_level("INFO", "raftcoord.outbox")
    write(url, "a" * 10)
    proxy = Proxy(urlsplit(url).port or 0)
    with relaying(behind(proxy, url), first, bounds=OutboxBounds(lock_idle_s=3)), closing(proxy):
        until(began.is_set)
        with relaying(url, second):
            until(lambda: "on standby" in caplog.text)  # only a standby gives the first relay time to stop
            fault(proxy)
            until(lambda: first.taken)
            write(url, "b")
            until(lambda: second.bodies("b"))
    assert (first.bodies("a"), second.bodies("a")) == ([0], list(range(10)))


@pytest.mark.nightly
@pytest.mark.parametrize("url", ["postgresql"], indirect=True)
def test_database_disconnect_cancels_queued_kafka_sends(url: str, caplog: pytest.LogCaptureFixture) -> None:
    write(url, "ab")
    proxy, adapter = (
        Proxy(urlsplit(url).port or 0),
        KafkaTopic(f"kafka://127.0.0.1:{CLOSED_PORT}?delivery.timeout.ms=0#check_durability=false"),
    )
    with relaying(behind(proxy, url), adapter), closing(proxy):
        until(lambda: len(adapter._producer) == 2)
        proxy.close()
        until(lambda: "holds back key" in caplog.text and len(adapter._producer) == 0)


@pytest.mark.nightly
def test_bench_outbox_compares_relay_with_plain_loop(postgresql: Any) -> None:
    if missing := Redis.missing() or Nats.missing():
        pytest.skip(f"NOT TESTED: {missing} is not installed")
    command = [RAFTCOORD, "bench", "outbox", "--messages", "1k", "--keys", "50", "--pairs", "1", "-o", "json"]
    results = json.loads(subprocess.check_output(command, timeout=300))["results"]
    assert [(each["broker"], each["messages"], each["keys"]) for each in results] == [
        ("Redis", 1000, 50),
        ("NATS", 1000, 50),
    ]
    for each in results:
        assert each["ratio"] == pytest.approx(each["relay_per_s"] / each["batched_per_s"], abs=0.01)

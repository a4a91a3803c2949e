"""``bench outbox``: compares how fast the outbox relay and a hand-written loop drain a backlog in PostgreSQL."""

import secrets
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from importlib.util import find_spec
from statistics import median
from typing import Final

from raftcoord.databases import drivers
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import last_errors
from raftcoord.outbox.adapters import broker_for
from raftcoord.outbox.messages import OutboxMessage, ensure_tables, find_outbox_table
from raftcoord.outbox.relay import OutboxRelay
from raftcoord.outbox.targets.common import format_error
from raftcoord.outbox.targets.urls import NO_DURABILITY_CHECK, BrokerUrl
from raftcoord.processes.local_process import wait_until
from raftcoord.processes.ports import find_free_ports, is_listening
from raftcoord.tools.bench.measurement import BenchReport
from raftcoord.tools.bench.plain_senders import SENDERS_BY_SCHEME, Send
from raftcoord.tools.bench.processes import start_server
from raftcoord.tools.database_servers import _die_with_parent

MESSAGES_MAX: Final = 1_000_000
_BODY_BYTES: Final = 200
_POLL_S: Final = 0.02
_TIMEOUT_S: Final = 60.0
"""Timeout for a broker to start, and for the relay to make progress."""
_SERVERS: Final = {
    "redis": ("redis-server", "--bind", "127.0.0.1", "--save", "", "--appendonly", "yes", "--appendfsync", "always"),
    "nats": ("nats-server", "--addr", "127.0.0.1", "--jetstream", "--store_dir", "."),
}
"""Broker command lines, keyed by URL scheme. The scheme is also the client library's module name."""


@dataclass(frozen=True, slots=True)
class RelayRate:
    """Median throughput of the outbox relay and of a hand-written batching loop.

    ``ratio`` is the relay's rate divided by the loop's rate.
    """

    broker: str
    messages: int
    keys: int
    relay_per_s: float
    batched_per_s: float
    ratio: float
    ratio_min: float
    ratio_max: float


def bench_outbox(
    targets: Sequence[str] = (),
    messages: Sequence[int] = (20_000,),
    keys: int = MESSAGES_MAX,
    pairs: int = 3,
    on_result: Callable[[RelayRate], None] = lambda rate: None,
) -> BenchReport:
    """Compare the outbox relay with a hand-written loop.

    Each broker URL in ``targets`` is measured with each backlog size in ``messages``. If ``targets`` is empty,
    temporary Redis and NATS servers are used, where installed. Raises ConfigError or Unavailable.
    """
    if not all(1 <= count <= MESSAGES_MAX for count in messages):
        raise ConfigError(f"--messages must be from 1 to {MESSAGES_MAX}")
    for target in targets:
        _check_broker_url(target)
    installed = [scheme for scheme, command in _SERVERS.items() if shutil.which(command[0]) and find_spec(scheme)]
    if not targets and not installed:
        raise ConfigError("no broker was found: install redis-server or nats-server and its client, or use --to URL")
    results = []
    with ExitStack() as stack:
        server = start_server(stack, "postgresql")
        backlog = _OutboxBacklog(server.url(), stack.enter_context(closing(drivers.connect(server.url()))))
        for target in targets or [stack.enter_context(_temporary_broker(scheme)) for scheme in installed]:
            for count in messages:
                results.append(_compare_relay_with_baseline(backlog, target, count, min(keys, count), pairs))
                on_result(results[-1])
    return BenchReport("outbox", 0, results)


def _check_broker_url(target: str) -> None:
    """Reject broker URLs that the baseline senders cannot handle, or that name one of the user's topics."""
    url = BrokerUrl(target, "the broker")
    has_topic = url.scheme in ("kafka", "nats") and url.path.strip("/")
    if (
        url.scheme not in SENDERS_BY_SCHEME
        or has_topic
        or url.options
        or url.hosts[1:]
        or (url.scheme == "kafka" and url.login)
    ):
        raise ConfigError(
            "--to must be redis://, nats://, amqp:// or kafka:// with one HOST:PORT, without a topic, options or TLS. "
            "The benchmark creates its own topic"
        )
    broker_for(target).close()  # checks that the client is installed


def _compare_relay_with_baseline(
    backlog: _OutboxBacklog, target: str, messages: int, keys: int, pairs: int
) -> RelayRate:
    broker, plain_sender = SENDERS_BY_SCHEME[target.partition(":")[0]]
    relay, batched = list[float](), list[float]()
    for pair in range(pairs):
        topic = f"raftcoord-bench-{secrets.token_hex(6)}"
        try:
            with plain_sender(target, topic) as send:
                turns = [
                    (batched, partial(backlog.time_batched_drain, send)),
                    (relay, partial(backlog.time_relay_drain, target, topic)),
                ]
                for rates, empty in reversed(turns) if pair % 2 else turns:
                    backlog.fill(topic, messages, keys)
                    rates.append(messages / empty())
        except RaftcoordError:
            raise
        except Exception as error:  # the client libraries share no base exception
            raise Unavailable(
                f"the measurement failed: {format_error(error)}; check that {broker} is running"
            ) from error
    ratios = [ours / plain for ours, plain in zip(relay, batched, strict=True)]
    return RelayRate(broker, messages, keys, median(relay), median(batched), median(ratios), min(ratios), max(ratios))


class _OutboxBacklog:
    """Fills and drains an outbox table. Each drain sends a warm-up message first, to exclude connection time."""

    def __init__(self, url: str, session: DriverSession) -> None:
        ensure_tables(session)
        self._url, self._session, self._table = url, session, find_outbox_table(session)

    def fill(self, topic: str, messages: int, keys: int) -> None:
        execute(
            self._session,
            f"TRUNCATE {self._table}",
            f"INSERT INTO {self._table} (id, topic, message_key, body, at_ms) SELECT md5('{secrets.token_hex(8)}' || "
            f"n), '{topic}', 'k' || mod(n, {keys}), repeat('1', {_BODY_BYTES}), 0 "
            f"FROM generate_series(1, {messages}) n",
        )

    def time_batched_drain(self, send: Send) -> float:
        send([(0, "first-batched", "k", "1")])
        read = (
            f"SELECT number, id, message_key, body FROM {self._table} ORDER BY number LIMIT {OutboxBounds().page_rows}"
        )
        began = time.monotonic()
        while page := execute(self._session, read, reads=True).rows:
            send(page)
            numbers = ", ".join([str(row[0]) for row in page])
            execute(self._session, f"DELETE FROM {self._table} WHERE number IN ({numbers})")
        return time.monotonic() - began

    def time_relay_drain(self, target: str, topic: str) -> float:
        if target.startswith(("redis:", "kafka:")) and "#" not in target:  # these messages may be lost
            target += NO_DURABILITY_CHECK
        adapter, stop = broker_for(target), threading.Event()
        try:
            adapter.send(OutboxMessage(0, "first-relay", topic, "k", "1", 0))
        except BaseException:
            adapter.close()
            raise
        relay = threading.Thread(target=OutboxRelay(self._url, topic, adapter).run, args=(stop,))
        began = time.monotonic()
        relay.start()
        try:
            self._wait_until_empty(topic)
            return time.monotonic() - began
        finally:
            stop.set()
            relay.join()

    def _wait_until_empty(self, topic: str) -> None:
        first, moved_at, sql = 0, time.monotonic(), f"SELECT min(number) FROM {self._table} WHERE number >= "
        while (found := execute(self._session, f"{sql}{first}", reads=True).rows[0][0]) is not None:
            if found != first:
                first, moved_at = found, time.monotonic()
            elif time.monotonic() > moved_at + _TIMEOUT_S:
                error = last_errors.read(self._session).get(topic)
                raise Unavailable(f"the relay has stalled: {error.text if error else 'see the log of the broker'}")
            time.sleep(_POLL_S)


@contextmanager
def _temporary_broker(scheme: str) -> Iterator[str]:
    """Run a temporary Redis or NATS server on a free loopback port, and yield its URL."""
    (port,) = find_free_ports(1)
    with (
        tempfile.TemporaryDirectory(prefix="raftcoord-bench-") as directory,
        subprocess.Popen(
            [*_SERVERS[scheme], "--port", str(port)],
            cwd=directory,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
            preexec_fn=_die_with_parent,
        ) as process,
    ):
        try:
            if not wait_until(partial(is_listening, "127.0.0.1", port), _TIMEOUT_S):
                raise Unavailable(f"{_SERVERS[scheme][0]} has not started: start a broker yourself, and use --to URL")
            yield f"{scheme}://127.0.0.1:{port}"
        finally:
            process.kill()

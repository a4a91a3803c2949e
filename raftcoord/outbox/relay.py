"""Sends the messages of one topic to a target until each is accepted, and keeps the order of each key.

One thread works with the database, the others call the target. The first one deletes the accepted messages, reads the
oldest remaining ones, and passes the messages of each key to another thread, which sends them one at a time. If the
target does not accept a message, its key pauses, and the other keys continue.

A message is deleted after it was accepted, so that it is sent at least once. A lock in the database lets one relay at a
time serve a topic. If the lock was lost and two relays run, messages can arrive twice, but not out of order: each relay
sends a message only after the earlier ones of its key were accepted.
"""

from __future__ import annotations

import inspect
import logging
import os
import random
import threading
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from concurrent.futures import CancelledError, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from typing import Any, Final, NamedTuple, Protocol, Self

from raftcoord._internal import portable
from raftcoord._internal.backoff import backoff
from raftcoord._internal.sanitize import RateLimitedLogger, sanitize
from raftcoord._internal.user_code import check_signature
from raftcoord.api.times import span_text
from raftcoord.databases import drivers
from raftcoord.databases.session import DriverSession, execute
from raftcoord.databases.steps import ConnectionLost, SqlError, text_of
from raftcoord.errors import LocalProtocolError, RaftcoordError
from raftcoord.limits import OutboxBounds
from raftcoord.outbox.event_loop import AdapterLoop
from raftcoord.outbox.last_errors import ErrorWriter
from raftcoord.outbox.messages import (
    TABLE,
    OutboxMessage,
    checked_topic,
    count_up_to,
    ensure_tables,
    first_messages,
    forget_keys,
    literal,
    schemas_with_outbox,
    waiting_in,
)

if portable.IS_UNIX:
    import fcntl

log: Final = logging.getLogger("raftcoord.outbox")

THREADS: Final = 16
"""How many keys are sent at the same time."""
_ROWS_AT_FIRST: Final = 16
"""Rows of the first page. Later pages depend on the size of the messages."""
_COUNTED_MAX: Final = 1_000
"""The relay counts the messages of a topic without a relay up to this number."""
END_S: Final = 8.0
"""How long a relay waits at its end for the target to accept running messages (s). `docker stop` kills after 10 s."""
_POLL_S: Final = 0.1
_RETRY_S: Final = 1.0
"""The pause before the relay connects again, or tries to get the lock again (s)."""


class NotDelivered(RaftcoordError):
    """The target has not accepted a message, or may not have. The message is sent again after at least ``pause_s``."""

    def __init__(self, why: str = "", pause_s: float = 0.0) -> None:
        super().__init__(why)
        self.pause_s = pause_s


class Adapter(Protocol):
    """Sends messages to a target.

    Both methods can be ``async def``; they then run in one event loop for this adapter.
    """

    def send(self, message: OutboxMessage) -> Awaitable[None] | None:
        """Return when the target has accepted ``message``, or raise NotDelivered with the reason for the log.

        It is called in several threads, but never for two messages of one key at a time. A message can be sent again.
        """

    def close(self) -> Awaitable[None] | None:
        """End all running calls of ``send``; asynchronous ones are already cancelled. It is not called again."""


class _CheckedAdapter:
    """Calls an adapter from the relay's threads, and awaits what it returns. ``given``: see OutboxRelay."""

    def __init__(self, given: Any) -> None:
        self._loop = AdapterLoop()
        try:
            self._adapter = self._created(given)
            if not hasattr(self._adapter, "send"):
                raise LocalProtocolError(
                    f"{type(self._adapter).__name__} is not an adapter; pass an object with the methods "
                    "send(message) and close()"
                )
            check_signature(self._adapter.send, ["message"])
            if hasattr(self._adapter, "close"):
                check_signature(self._adapter.close, [])
        except BaseException:
            self._loop.stop()
            raise

    def _created(self, given: Any) -> Any:
        if inspect.isawaitable(given):  # first, because a coroutine also has the methods send and close
            return self._loop.call(lambda: given)
        if callable(given) and not hasattr(given, "send"):
            check_signature(given, [])
            return self._loop.call(given)
        return given

    def send(self, message: OutboxMessage) -> None:
        try:
            self._loop.call(self._adapter.send, message)
        except CancelledError:
            raise NotDelivered("the call of the adapter was cancelled") from None

    def close(self) -> None:
        try:
            self._loop.cancel_calls()
            if hasattr(self._adapter, "close"):
                self._loop.call(self._adapter.close)
        finally:
            self._loop.stop()


class _Accepted(NamedTuple):
    """The target has accepted a message."""

    number: int
    id: str


class _Ended(NamedTuple):
    """A thread has finished with a key. ``why``: the reason why message ``number`` was not accepted, or "".

    ``pause_s``: the shortest pause before it is sent again.
    """

    key: str
    why: str
    number: int
    pause_s: float = 0.0


@dataclass
class _Key:
    """A key whose messages are being sent or have failed.

    After a failure only message ``number`` is read and sent again. There is no index of the keys, so that reading all
    messages of the key would read the whole table.
    """

    due: float = 0.0
    """When to send again (s), or 0 while a thread is sending."""
    not_before: float = 0.0
    """The earliest time to send again (s), even if the target accepts other keys. It may still work on this one."""
    number: int = 0
    size: int = 0
    """The size of the messages that a thread is sending (bytes)."""
    failures: int = 0
    why: str = ""


class UnservedTopics:
    """Logs which topics of a database have waiting messages but no relay.

    All relays of a process for that database share it. ``served``: their topics. The database does not show which
    topics other relays serve. But while a relay sends the messages of a topic, the first one changes. If it is the same
    after ``report_ms``, no relay sends them.
    """

    def __init__(self, served: Collection[str]) -> None:
        self._served = frozenset(served)
        self._first: dict[str, str] = {}
        """The id of the first message of each other topic, when it was last read."""
        self._due = 0.0
        self._reading = threading.Lock()
        self._limited_log = RateLimitedLogger(log, time.monotonic)

    def report(self, session: DriverSession, now: float, bounds: OutboxBounds) -> None:
        """Read the first message of each topic if that is due, and log the topics in which it has not changed."""
        if not self._reading.acquire(blocking=False):  # another relay of this process does it
            return
        try:
            if now >= self._due:
                self._due = now + bounds.report_ms / 1000
                self._compare(session)
        finally:
            self._reading.release()

    def _compare(self, session: DriverSession) -> None:
        before, self._first = self._first, {}
        for first in first_messages(session):
            if first.topic in self._served:
                continue
            self._first[first.topic] = first.id
            if before.get(first.topic) == first.id:
                count = count_up_to(session, first.topic, _COUNTED_MAX)
                self._limited_log.warning(
                    "outbox topic %s: this relay does not serve it, and its messages wait (%s, the oldest for %s). Add "
                    "--to %s=URL, or start a relay for the topic. If another relay serves it, that relay or its "
                    "target may be down",
                    first.topic,
                    f"{count} or more" if count == _COUNTED_MAX else str(count),
                    span_text(time.time_ns() // 1_000_000 - first.at_ms),
                    first.topic,
                )


class OutboxRelay:
    """Sends the messages of one topic of the database at ``url`` through an ``Adapter``.

        class Printer:
            def send(self, message):  # returns when the message is accepted, or raises NotDelivered
                print(message.key, message.body)

            def close(self):
                pass

        OutboxRelay("postgresql://app@127.0.0.1/shop", "letters", Printer()).run(threading.Event())

    ``adapter``: an Adapter, or a function that returns one. An ``async def`` function runs in the adapter's event loop.
    Raises LocalProtocolError if the adapter's methods have the wrong parameters.

    ``run`` blocks until its event is set. ``end_s``: how long it then waits for running calls of ``send``, before it
    calls ``close``. ``unserved``: give all relays of this database in a process the same one.
    """

    def __init__(
        self,
        url: str,
        topic: str,
        adapter: Adapter | Awaitable[Adapter] | Callable[[], Adapter | Awaitable[Adapter]],
        bounds: OutboxBounds = OutboxBounds(),
        unserved: UnservedTopics | None = None,
        end_s: float = END_S,
    ) -> None:
        self.topic = checked_topic(topic)
        self._unserved = unserved or UnservedTopics([topic])
        self._url = url
        self._adapter = _CheckedAdapter(adapter)
        self._bounds: Final = bounds
        self._end_s: Final = end_s
        self._waits_for_lock = False
        self._table = TABLE
        self._rows = min(_ROWS_AT_FIRST, bounds.page_rows)
        """Rows of the next page."""
        self._keys: dict[str, _Key] = {}
        self._accepted: set[_Accepted] = set()
        """Messages to delete."""
        self._sending = 0
        """Keys whose messages are being sent."""
        self._events: SimpleQueue[_Accepted | _Ended] = SimpleQueue()
        self._stopping = threading.Event()
        self._is_closed = False
        self._limited_log = RateLimitedLogger(log, time.monotonic)
        self._rng = random.Random()
        self._errors = ErrorWriter(self.topic, bounds)
        self._report_at = 0.0
        self._forget_at = 0.0

    def run(self, stop: threading.Event) -> None:
        """Send messages until ``stop`` is set, even if the database is down for some time.

        At the end it waits for running calls of the adapter, so that their messages are not sent again. The messages of
        calls that take too long stay in the database.
        """
        with ThreadPoolExecutor(THREADS, f"outbox {self.topic}") as threads:
            try:
                while not stop.is_set():
                    try:
                        with _TopicLock(self._url, self.topic) as lock:
                            if lock.is_held:
                                self._serve(lock, threads, stop)
                            elif not self._waits_for_lock:
                                self._waits_for_lock = True
                                log.info(
                                    "outbox topic %s: another relay serves it; this one takes over later", self.topic
                                )
                    except (SqlError, ConnectionLost, OSError) as error:
                        self._limited_log.warning("outbox topic %s waits for its database: %s", self.topic, str(error))
                    stop.wait(_RETRY_S)
            finally:
                self._close()

    def _serve(self, lock: _TopicLock, threads: ThreadPoolExecutor, stop: threading.Event) -> None:
        session, self._waits_for_lock = lock.session, False
        self._find_table(session)
        self._errors.reset()
        while not stop.is_set():
            lock.check()
            if not self._send_page(session, threads):
                self._wait()
        self._stopping.set()
        until = time.monotonic() + self._end_s
        while self._sending and time.monotonic() < until:
            self._wait()
            self._delete(session)
        if self._sending:
            log.warning(
                "outbox topic %s: the target has not accepted %d messages within %g s. They stay in the database, and "
                "the next relay sends them again",
                self.topic,
                self._sending,
                self._end_s,
            )
        self._close()
        threads.shutdown()
        self._handle_events()
        self._delete(session)

    def _close(self) -> None:
        """End the running calls of the adapter."""
        self._stopping.set()
        if not self._is_closed:
            self._is_closed = True
            self._adapter.close()

    # -- the database -------------------------------------------------------------------------------------------------

    def _find_table(self, session: DriverSession) -> None:
        """Earlier releases created an outbox in each schema in which ``outbox init`` was run.

        Only the first one is used.
        """
        first, *others = session.run(schemas_with_outbox(session.database)) or [session.dialect.home]
        self._table = f"{first}{TABLE}"
        if others:
            self._limited_log.warning(
                "outbox topic %s sends the messages in %s, and not those in %s. To have them sent, run this SQL: %s",
                self.topic,
                self._table,
                ", ".join(f"{schema}{TABLE}" for schema in others),
                " ".join(_move(f"{schema}{TABLE}", self._table) for schema in others),
            )

    def _send_page(self, session: DriverSession, threads: ThreadPoolExecutor) -> bool:
        """Delete accepted messages, read a page, and pass it to the threads. Returns whether there may be more to read.

        A message that is accepted between the deletion and the reading is read again. It is not sent again: its key
        counts as being sent until ``_Ended`` is handled, and ``_Accepted`` comes before that.
        """
        self._handle_events()
        self._delete(session)
        now, rows = time.monotonic(), self._rows
        due = {key: state.number for key, state in self._keys.items() if 0 < state.due <= now}
        page = [*self._read(session, f"number IN ({', '.join(map(str, due.values()))})")] if due else []
        read_all_due = len(page) < rows
        page = [each for each in page if due.get(each.key) == each.number]  # SQLite may have reused the number
        in_memory = sum(state.size for state in self._keys.values())
        if len(self._keys) < self._bounds.held_keys_max and in_memory < self._bounds.held_bytes_max:
            keys = ", ".join(literal(session.database, key) for key in self._keys)
            page += self._read(session, f"message_key NOT IN ({keys})" if keys else "")
        by_key: dict[str, list[OutboxMessage]] = {}
        others = self._keys.keys() - set(due)  # MariaDB can return these, because it ignores spaces at the end of a key
        for message in page:
            if message.key not in others and _Accepted(message.number, message.id) not in self._accepted:
                by_key.setdefault(message.key, []).append(message)
        for key in due if read_all_due else ():
            if key not in by_key:  # another relay has sent the message, or it was deleted by hand
                del self._keys[key]
        for key, messages in by_key.items():
            state = self._keys.setdefault(key, _Key())
            state.due, state.size = 0.0, _size(messages)
            self._sending += 1
            threads.submit(self._send, key, messages)
        self._errors.update(session, next((each.why for each in self._keys.values() if each.why), ""), now)
        self._report(session, now)
        self._forget(session, now)
        if page:  # the next messages probably have a similar size
            fitting = len(page) * self._bounds.page_bytes // _size(page)
            self._rows = max(1, min(fitting, 2 * rows, self._bounds.page_rows))
        return len(page) >= rows

    def _read(self, session: DriverSession, condition: str) -> Iterator[OutboxMessage]:
        which = f"topic = '{self.topic}'{f' AND {condition}' if condition else ''}"
        columns = f"number, id, topic, message_key, {session.database.statements.outbox.body}, at_ms"
        sql = f"SELECT {columns} FROM {self._table} WHERE {which} ORDER BY number LIMIT {self._rows}"
        for number, *texts, at_ms in execute(session, sql, reads=True).rows:
            yield OutboxMessage(int(number), *map(text_of, texts), int(at_ms))  # type: ignore[arg-type,call-arg]

    def _delete(self, session: DriverSession) -> None:
        """Delete accepted messages by number and id, because SQLite reuses the numbers of deleted rows."""
        accepted, size = sorted(self._accepted), self._bounds.page_rows
        for at in range(0, len(accepted), size):
            some = accepted[at : at + size]
            numbers, ids = ", ".join(str(each.number) for each in some), "', '".join(each.id for each in some)
            execute(session, f"DELETE FROM {self._table} WHERE number IN ({numbers}) AND id IN ('{ids}')")
            self._accepted.difference_update(some)

    # -- the target ---------------------------------------------------------------------------------------------------

    def _send(self, key: str, messages: list[OutboxMessage]) -> None:
        """Send the messages of a key, in one of the threads."""
        why, number, pause_s = "", 0, 0.0
        try:
            for message in messages:
                number = message.number
                if self._stopping.is_set():
                    break
                self._adapter.send(message)
                self._events.put(_Accepted(message.number, message.id))
        except NotDelivered as error:
            why, pause_s = str(error) or "it gave no reason", error.pause_s
        except BaseException as error:  # such as CancelledError
            log.exception("the adapter of outbox topic %s failed", self.topic)
            why = f"the adapter failed with {error!r}"
        self._events.put(_Ended(key, why, number, pause_s))

    def _wait(self) -> None:
        """Wait until all threads have finished, or until it is time to look for new messages."""
        until = time.monotonic() + _POLL_S
        while (left_s := until - time.monotonic()) > 0:
            try:
                self._handle(self._events.get(timeout=left_s))
            except Empty:
                return
            if not self._sending:
                return

    def _handle_events(self) -> None:
        while not self._events.empty():
            self._handle(self._events.get())

    def _handle(self, event: _Accepted | _Ended) -> None:
        if isinstance(event, _Accepted):
            self._accepted.add(event)
            return
        self._sending -= 1
        state, now = self._keys[event.key], time.monotonic()
        state.size = 0
        if event.why:
            state.failures += 1
            state.why = event.why
            state.number = event.number
            pause_s = backoff(state.failures - 1, self._bounds.retry_ms_min, self._bounds.retry_ms_max) / 1000
            state.not_before = now + event.pause_s
            state.due = max(state.not_before, now + pause_s * (0.5 + self._rng.random() / 2))
            if state.failures == 1 and not self._is_closed:
                self._limited_log.warning(
                    "outbox topic %s holds back key %s, and continues with others: %s", self.topic, event.key, event.why
                )
            return
        del self._keys[event.key]
        if state.failures:  # the target works again
            for other in self._keys.values():
                other.due = other.due and max(now, other.not_before)

    def _report(self, session: DriverSession, now: float) -> None:
        """Log once a minute how many messages wait after a failure, and which topics have no relay."""
        if now < self._report_at:
            return
        self._report_at = now + self._bounds.report_ms / 1000
        failed = [state for state in self._keys.values() if state.failures]
        waiting = next((each for each in waiting_in(session) if each.topic == self.topic), None) if failed else None
        if waiting is not None:
            log.warning(
                "outbox topic %s: %d keys are held back, %d messages wait, the oldest for %d s: %s",
                self.topic,
                len(failed),
                waiting.messages,
                waiting.oldest_s,
                sanitize(failed[-1].why),
            )
        self._unserved.report(session, now, self._bounds)

    def _forget(self, session: DriverSession, now: float) -> None:
        """Delete the rows of unused keys once a minute, and without a pause if there are many: each message may
        have its own.
        """
        if now < self._forget_at or not session.database.statements.outbox.in_turn:
            return
        self._forget_at = now + self._bounds.report_ms / 1000
        with suppress(SqlError):  # older servers do not support SKIP LOCKED, and keep the rows
            if forget_keys(session, self.topic, self._bounds) == self._bounds.page_rows:
                self._forget_at = now


def _size(messages: Sequence[OutboxMessage]) -> int:
    """The size of the bodies (bytes). JSON is ASCII here, and never empty."""
    return sum(len(each.body) for each in messages)


def _move(table: str, first: str) -> str:
    """SQL for PostgreSQL that moves the messages of the outbox ``table`` to ``first``."""
    columns = "id, topic, message_key, body, at_ms"
    return (
        f"BEGIN; LOCK TABLE {table}; INSERT INTO {first} ({columns}) SELECT {columns} FROM {table} ORDER BY number; "
        f"DROP TABLE {table}, {table}_keys; COMMIT;"
    )


class _TopicLock:
    """Connects to the database at ``url`` and tries to lock ``topic``. ``is_held``: whether no other relay
    has the lock.

    PostgreSQL and MariaDB release the lock when the session ends. A connection pooler keeps the session, and with it
    the lock. So behind a pooler, a second connection holds the lock in an open transaction: the pooler reserves a
    session for that, and ends it if the connection breaks. For SQLite the lock is a file next to the database.
    """

    session: DriverSession
    is_held = False

    def __init__(self, url: str, topic: str) -> None:
        self._url = url
        self._topic = topic
        self._holder: DriverSession | None = None
        """The second connection, if there is a pooler."""
        self._file: int | None = None

    def __enter__(self) -> Self:
        self.session = drivers.connect(self._url)
        try:
            ensure_tables(self.session)
            self.is_held = self._acquire()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.session.close()
        if self._holder is not None:
            self._holder.close()
        if self._file is not None:
            os.close(self._file)

    def check(self) -> None:
        """Raise ConnectionLost if the second connection has ended, and with it the lock."""
        if self._holder is not None:
            execute(self._holder, "SELECT 1", reads=True)

    def _acquire(self) -> bool:
        database = self.session.database
        if path := database.place.file(self._url):
            portable.require_unix("the relay for a SQLite file")
            self._file = os.open(f"{path}.outbox-{self._topic}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return False
            return True
        outbox, session = database.statements.outbox, self.session
        lock: tuple[str, ...] = (outbox.alone,)
        if outbox.alone_pooled and session.is_pooled():
            lock, self._holder = outbox.alone_pooled, drivers.connect(self._url)
            session = self._holder
        topic = literal(database, self._topic)
        return bool(execute(session, *(sql.format(topic) for sql in lock), reads=True).rows[0][0] == 1)

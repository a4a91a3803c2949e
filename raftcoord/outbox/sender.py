"""The threads that call the adapter.

A job has the messages of one key or, for a broker, of many keys. It sends them in rounds with at most one message per
key. So a message is sent only after the previous one of its key was accepted.
"""

import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from queue import SimpleQueue
from typing import Final, NamedTuple

from raftcoord._internal.backoff import backoff
from raftcoord.databases.error_descriptions import quote_error
from raftcoord.limits import OutboxBounds
from raftcoord.outbox.interface import CheckedAdapter, NotDelivered, TargetBusy
from raftcoord.outbox.messages import OutboxMessage
from raftcoord.outbox.pages import RowId

log: Final = logging.getLogger("raftcoord.outbox")

THREADS: Final = 16
"""Maximum number of concurrent adapter calls."""
_STOP_CHECK_INTERVAL_S: Final = 0.1
"""How often a waiting thread checks whether the relay has stopped (s)."""


class Failure(NamedTuple):
    """The message in ``row`` was not accepted. It is sent again after at least ``pause_s``."""

    key: str
    row: RowId
    why: str
    pause_s: float
    is_busy: bool


class Progress(NamedTuple):
    """The result of one round of sends.

    ``finished`` lists the keys whose messages were all accepted. ``stopped`` lists the keys that still had unsent
    messages when sending was stopped.
    """

    accepted: Sequence[RowId] = ()
    finished: Sequence[str] = ()
    failed: Sequence[Failure] = ()
    stopped: Sequence[str] = ()


class Throttle:
    """Pauses adapter calls after TargetBusy.

    After the pause, the concurrency limit restarts at one. It grows by one for each successful call and for each second
    that passes.
    """

    def __init__(self, bounds: OutboxBounds) -> None:
        self.paused_until = -math.inf
        self._bounds = bounds
        self._changed = threading.Condition()
        self._running = 0
        self._successes = 0
        self._refusals = 0
        """Number of times that the topic was paused since the last success."""

    def begin_call(self, can_send: Callable[[], bool]) -> float | None:
        """Wait until an adapter call may start, and return its monotonic start time.

        Returns None if ``can_send()`` becomes false first.
        """
        with self._changed:
            while can_send():
                now = time.monotonic()
                if now >= self.paused_until and self._running <= self._successes + now - self.paused_until:
                    self._running += 1
                    return now
                self._changed.wait(_STOP_CHECK_INTERVAL_S)
        return None

    def end_call(self, began: float, progress: Progress) -> None:
        """Record the result of the call that was admitted at ``began``."""
        with self._changed:
            self._running -= 1
            is_current = began >= self.paused_until  # otherwise it was already running when the pause began
            if pauses_s := [each.pause_s for each in progress.failed if each.is_busy]:
                if is_current:
                    pauses_s.append(backoff(self._refusals, self._bounds.retry_ms_min, self._bounds.busy_ms_max) / 1000)
                    self._refusals += 1
                self._successes = 0
                self.paused_until = max(self.paused_until, time.monotonic() + max(pauses_s))
            elif is_current and progress.accepted:
                self._successes += 1
                self._refusals = 0
            self._changed.notify(2)


class Sender:
    """Sends messages in a thread pool, and puts the result of each round on the ``progress`` queue."""

    def __init__(self, topic: str, adapter: CheckedAdapter, bounds: OutboxBounds) -> None:
        self.progress: SimpleQueue[Progress] = SimpleQueue()
        self.throttle = Throttle(bounds)
        self._topic = topic
        self._adapter = adapter
        self._bounds = bounds
        self._threads = ThreadPoolExecutor(THREADS, f"outbox {topic}")

    def start(self, by_key: Iterable[list[OutboxMessage]], can_send: Callable[[], bool]) -> None:
        """Submit each key's list of messages to the thread pool. Sending stops once ``can_send()`` is false."""
        stacks = [messages[::-1] for messages in by_key]
        for job in [stacks] if self._adapter.has_batches else [[each] for each in stacks]:
            if job:
                self._threads.submit(self._send_in_rounds, deque(job), can_send)

    def join(self) -> None:
        """Shut down the thread pool, and wait for all submitted sends to finish."""
        self._threads.shutdown()

    def _send_in_rounds(self, job: deque[list[OutboxMessage]], can_send: Callable[[], bool]) -> None:
        """Send the messages in ``job`` in rounds, until none is left or ``can_send()`` is false.

        ``job`` holds one stack of messages per key. The next message to send is on top of its stack.
        """
        while job:
            if (began := self.throttle.begin_call(can_send)) is None:
                self.progress.put(Progress(stopped=[stack[0].key for stack in job]))
                return
            progress = self._send_round(job)
            self.throttle.end_call(began, progress)
            self.progress.put(progress)

    def _send_round(self, job: deque[list[OutboxMessage]]) -> Progress:
        stacks, size = [], 0
        while job and size < self._bounds.batch_bytes:
            stacks.append(job.popleft())
            size += len(stacks[-1][-1].body)
        messages = [stack.pop() for stack in stacks]
        accepted, finished, failed = [], [], []
        for stack, message, error in zip(stacks, messages, self._call_adapter(messages), strict=True):
            row = RowId(message.number, message.id)
            if error is not None:
                why, is_busy = quote_error(error), isinstance(error, TargetBusy)
                failed.append(Failure(message.key, row, why, _retry_delay_s(error), is_busy))
                error.__traceback__ = None  # its frames would keep the messages until the next garbage collection
                continue
            accepted.append(row)
            if stack:
                job.append(stack)
            else:
                finished.append(message.key)
        return Progress(accepted, finished, failed)

    def _call_adapter(self, messages: list[OutboxMessage]) -> Sequence[NotDelivered | None]:
        try:
            return self._adapter.send_many(messages)
        except NotDelivered as error:
            return [error] * len(messages)
        except BaseException as error:  # such as CancelledError
            log.exception("the adapter of outbox topic %s failed", self._topic)
            # The reason is stored in the database, and the text of an unknown exception may contain a secret.
            why = f"the adapter failed with {type(error).__name__}; the relay's log has the traceback"
            return [NotDelivered(why)] * len(messages)


def _retry_delay_s(error: NotDelivered) -> float:
    """Return the requested retry delay, or 0 if it is not a number. Adapters may pass a raw Retry-After or None."""
    try:
        pause_s = float(error.pause_s)
    except TypeError, ValueError:
        return 0.0
    return pause_s if math.isfinite(pause_s) else 0.0

"""Implements ``submit_many``, which submits with bounded concurrency and yields results in input order.

The input iterable is consumed lazily, in the caller's thread. If it raises an exception, the results of all earlier
items are yielded first.

Up to ``concurrency`` items are read ahead. Each waits in the event loop until batch_window.py has room for it, so a
slow consumer of the results does not count as latency.

The window cannot foresee a sudden slowdown, which makes the items that are already running time out. Those are
submitted again through the narrowed window, unless the caller has fixed their txid or their number of attempts. Sagas
and items with a RemoteStep are not submitted again, because their first attempt has had visible effects.
A participant that does not even apply the abort counts as down, and its further timeouts do not hold the batch back.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from copy import deepcopy
from functools import partial
from typing import Any, Final, Protocol

from raftcoord.api import fields
from raftcoord.client.batch_window import BatchWindow, Slot
from raftcoord.client.locks import ClientLocks
from raftcoord.client.transport.attempts import Executor, may_call_service
from raftcoord.client.transport.background import BackgroundLoop
from raftcoord.client.transport.deadlines import SAGA_TIMEOUT_S, validate_attempts
from raftcoord.client.txn.locks import LockOwner
from raftcoord.errors import AbortCause, InDoubt, LocalProtocolError, RaftcoordError, Unavailable
from raftcoord.types import Answer, NoOutcome, Outcome, Payload, TxId

CONCURRENCY: Final = 64
CONCURRENCY_MAX: Final = 1000
"""The upper limit for ``concurrency``. A node accepts only a few thousand pending requests per connection."""

_REPEATS_MAX: Final = 4
_STATUS_TIMEOUT_S: Final = 1.0

Submittable = Mapping[str, Payload] | list[Mapping[str, Payload]]
"""The payloads for ``submit``, or a list of saga steps."""
Name = TxId | str | tuple[str, int | None] | None
"""A txid, or a key and its ``created_ms`` or None."""
Transactions = Iterable[Submittable | tuple[Name, Submittable] | tuple[Name, Mapping[str, Payload], Sequence[str]]]


class Submitter(Protocol):
    """The methods of AsyncClient that run one transaction."""

    @property
    def submit(self) -> Callable[..., Awaitable[Outcome]]: ...

    @property
    def saga(self) -> Callable[..., Awaitable[Outcome]]: ...


class _Gate:
    """Lets items start in order, as ``window`` has room. All methods run in one event loop."""

    def __init__(self, window: BatchWindow) -> None:
        self._window = window
        self._waiting: deque[asyncio.Future[Slot]] = deque()

    async def enter(self) -> Slot:
        """Wait for room. The caller must call ``leave`` afterwards."""
        if self._window.has_room and not self._waiting:
            return self._window.start()
        admitted: asyncio.Future[Slot] = asyncio.get_running_loop().create_future()
        self._waiting.append(admitted)
        return await admitted  # items are cancelled only all together, so a slot that is lost here is not needed

    def leave(self) -> None:
        self._window.release()
        while self._waiting and self._window.has_room:
            admitted = self._waiting.popleft()
            if not admitted.cancelled():
                admitted.set_result(self._window.start())


class BatchSubmitter:
    """Submits transactions, as many at a time as the participants can serve, and at most ``concurrency``."""

    def __init__(
        self,
        client: Submitter,
        get_executor: Callable[[], Executor],
        locks: ClientLocks,
        concurrency: int,
        timeout: float,
        wait: str,
        attempts: int | None,
        results: bool,
    ) -> None:
        if type(concurrency) is not int or not 1 <= concurrency <= CONCURRENCY_MAX:
            raise LocalProtocolError(
                f"concurrency must be an integer from 1 to {CONCURRENCY_MAX}, got {concurrency!r:.60}"
            )
        self._client = client
        self._get_executor = get_executor
        self._locks = locks
        self._concurrency = concurrency
        self._timeout = fields.validate_seconds(timeout)
        self._saga_timeout = SAGA_TIMEOUT_S if type(timeout) is fields.DefaultTimeout else self._timeout
        self._wait = fields.SUBMIT_WAIT.give(wait)
        self._attempts = None if attempts is None else validate_attempts(attempts)
        self._wants_results = fields.FLAG.give(results)
        self._window = BatchWindow(concurrency, self._timeout)
        self._gate = _Gate(self._window)
        self._may_have_outcomes_queued = False
        self._hung: set[str] = set()
        """The participants that have not applied an abort in time, and have not been part of a commit since."""

    async def results(self, transactions: Transactions) -> AsyncIterator[Outcome | NoOutcome]:
        """Yield the results in input order, for AsyncClient."""
        begun: deque[asyncio.Task[Outcome | NoOutcome]] = deque()
        flow = self._locks.current_owner()
        try:
            for task in self._start_in_order(
                transactions, lambda each: asyncio.create_task(self._submit(each, flow)), begun
            ):
                yield await task
        finally:
            for task in begun:
                task.cancel()
            await asyncio.gather(*begun, return_exceptions=True)

    def iter_results_blocking(
        self, background: BackgroundLoop, transactions: Transactions, flow: LockOwner
    ) -> Iterator[Outcome | NoOutcome]:
        """Yield the results in input order, for Client. ``flow`` identifies the calling thread."""
        begun: deque[Future[Outcome | NoOutcome]] = deque()
        try:
            for future in self._start_in_order(
                transactions, lambda each: background.submit(lambda: self._submit(each, flow)), begun
            ):
                yield future.result()
        finally:
            for future in reversed(begun):  # the end of a running item would let a waiting one start
                future.cancel()

    def _start_in_order[B: asyncio.Future[Any] | Future[Any]](
        self, items: Iterable[Any], begin: Callable[[Any], B], begun: deque[B]
    ) -> Iterator[B]:
        """Start each item with ``begin``, and yield the futures in input order.

        Unconsumed futures stay in ``begun``, so that the caller can cancel them. There are at most ``concurrency``.
        """
        failed = None
        try:
            for item in items:
                begun.append(begin(_copy_item(item)))
                while len(begun) == self._concurrency or (begun and begun[0].done()):
                    yield begun[0]
                    begun.popleft()
        except Exception as error:
            failed = error
        while begun:
            yield begun[0]
            begun.popleft()
        if failed is not None:
            raise failed

    async def _submit(self, item: Any, flow: LockOwner) -> Outcome | NoOutcome:
        """Submit one item on behalf of ``flow``, the thread or task that waits for the result."""
        txid, payloads, *locks = item if isinstance(item, tuple) and len(item) in (2, 3) else (None, item)
        is_saga = isinstance(payloads, list)
        submit = self._client.saga if is_saga else self._client.submit
        named = {"locks": locks[0]} if locks and locks[0] else {}
        try:
            if named and is_saga:
                raise LocalProtocolError(
                    "a saga cannot hold locks; call saga(..., wait='completed') inside a client.locks() block instead"
                )
            if named:
                self._locks.share_lock_owner(flow, named["locks"])
            # Options are passed only if they are used, because a subclass's ``submit`` may not accept them.
            if self._attempts is not None:
                named["attempts"] = self._attempts
            if self._wants_results:
                named["results"] = True
            if isinstance(txid, tuple) and len(txid) == 2:
                named["key"], named["created_ms"] = txid
                if named["key"] is None:
                    raise LocalProtocolError("the pair (key, created_ms) needs a key; created_ms may be None")
                txid = None
            timeout = self._saga_timeout if is_saga else self._timeout
            send = partial(submit, payloads, txid=txid, timeout=timeout, wait=self._wait, **named)
            repeats = _REPEATS_MAX if txid is None and self._attempts is None and not is_saga else 0
            return await self._send_in_window(send, payloads, repeats)
        except RaftcoordError as error:
            return NoOutcome(error)

    async def _send_in_window(
        self, send: Callable[[], Awaitable[Outcome]], payloads: Submittable, repeats: int
    ) -> Outcome | NoOutcome:
        """Send an item when the window has room. Repeat it if the batch's other items may have made it time out."""
        slot = await self._gate.enter()
        try:
            while True:
                is_alone = slot.size == 1 and not self._may_have_outcomes_queued
                result, timed_out = await self._send_and_measure(send, slot)
                if timed_out is None:
                    self._may_have_outcomes_queued = True
                    if result:
                        self._hung.difference_update(_list_participants(payloads))
                    return result
                # Each earlier item can have left a ``confirm`` in the queue. The abort waits behind them, and keeps
                # its slot, so that no item starts before they have finished.
                is_released = await self._release(timed_out, payloads, slot.size * self._timeout)
                self._may_have_outcomes_queued = False
                if is_alone or not is_released or not repeats:
                    return result
                if await may_call_service(self._get_executor(), _list_participants(payloads)):
                    return result
                repeats -= 1
                if slot.size > 1:  # otherwise the queue is empty now, so the item keeps its slot
                    break
        finally:
            self._gate.leave()
        return await self._send_in_window(send, payloads, repeats)

    async def _send_and_measure(
        self, send: Callable[[], Awaitable[Outcome]], slot: Slot
    ) -> tuple[Outcome | NoOutcome, TxId | None]:
        """Return the item's result, and the txid of its last attempt if a participant did not vote in time."""
        clock = asyncio.get_running_loop().time
        began = clock()
        result: Outcome | NoOutcome
        try:
            result = await send()
        except RaftcoordError as error:
            result = NoOutcome(error)
        latency_s = clock() - began
        last = result if isinstance(result, Outcome) else await self._find_last_attempt(result.error)
        is_late = last is not None and last.cause is AbortCause.NO_ANSWER
        if last is not None and is_late and last.branch not in self._hung:
            self._window.record_timeout(slot)
            return result, last.txid
        # A wait for a node or participant that is down is not a queue. One item at a time would only fail more slowly.
        is_outage = is_late or (isinstance(result, NoOutcome) and isinstance(result.error, Unavailable | InDoubt))
        self._window.record_latency(slot, 0.0 if is_outage else latency_s)
        return result, None

    async def _find_last_attempt(self, error: RaftcoordError) -> Answer | None:
        """Return the state of the last attempt of an unfinished key, because its error does not have the cause."""
        if isinstance(error, Unavailable) and error.txid is not None:
            with suppress(RaftcoordError):
                return await self._get_executor().status(error.txid, _STATUS_TIMEOUT_S)
        return None

    async def _release(self, txid: TxId, payloads: Submittable, timeout: float) -> bool:
        """Wait until the participants have applied an abort, so that its reservations cannot make a repeat fail."""
        deadline = asyncio.get_running_loop().time() + timeout
        unreleased = await self._get_executor().release(txid, _list_participants(payloads), deadline)
        if unreleased is not None:
            self._hung.add(unreleased)
        return unreleased is None


def _list_participants(payloads: Submittable) -> list[str]:
    return [name for step in payloads for name in step] if isinstance(payloads, list) else list(payloads)


def _copy_item(item: Any) -> Any:
    """Return a deep copy, because the caller may modify the item before it is sent."""
    try:
        return deepcopy(item)
    except Exception:  # the payload is invalid, which submit will report
        return item

"""Implements ``submit_many``, which submits with bounded concurrency and yields results in input order.

The input iterable is consumed lazily, in the caller's thread. If it raises an exception, the results of all earlier
items are yielded first.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from copy import deepcopy
from typing import Any, Final, Protocol, TypeVar

from raftcoord.api import fields
from raftcoord.client.locks import ClientLocks
from raftcoord.client.transport.background import BackgroundLoop
from raftcoord.client.transport.deadlines import validate_attempts
from raftcoord.client.txn.locks import LockOwner
from raftcoord.errors import LocalProtocolError, RaftcoordError
from raftcoord.types import NoOutcome, Outcome, Payload, TxId

CONCURRENCY: Final = 64
CONCURRENCY_MAX: Final = 1000
"""The upper limit for ``concurrency``. A node accepts only a few thousand pending requests per connection."""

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


_B = TypeVar("_B", bound=asyncio.Future[Any] | Future[Any])


class BatchSubmitter:
    """Submits transactions, at most ``concurrency`` at a time."""

    def __init__(
        self,
        client: Submitter,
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
        self._locks = locks
        self._concurrency = concurrency
        self._timeout = fields.validate_seconds(timeout)
        self._wait = fields.WAIT.give(wait)
        self._attempts = None if attempts is None else validate_attempts(attempts)
        self._wants_results = fields.FLAG.give(results)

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
            for future in begun:
                future.cancel()

    def _start_in_order(self, items: Iterable[Any], begin: Callable[[Any], _B], begun: deque[_B]) -> Iterator[_B]:
        """Start each item with ``begin``, and yield the futures in input order.

        At most ``concurrency`` items run at a time. Unconsumed futures stay in ``begun``, so that the caller can cancel
        them.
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
        submit = self._client.saga if isinstance(payloads, list) else self._client.submit
        named = {"locks": locks[0]} if locks and locks[0] else {}
        try:
            if named and isinstance(payloads, list):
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
            return await submit(payloads, txid=txid, timeout=self._timeout, wait=self._wait, **named)
        except RaftcoordError as error:
            return NoOutcome(error)


def _copy_item(item: Any) -> Any:
    """Return a deep copy, because the caller may modify the item before it is sent."""
    try:
        return deepcopy(item)
    except Exception:  # the payload is invalid, which submit will report
        return item

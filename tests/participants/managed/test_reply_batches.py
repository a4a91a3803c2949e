"""Threads that have enough queued requests pass on their replies together, and no reply is left behind."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord.participants.interface import Commit
from raftcoord.participants.managed.dispatch import Dispatcher, RequestSource
from raftcoord.participants.steps import RemoteStep
from raftcoord.types import TxId, VoteKind
from tests.participants.worker.fake_node import FakeNode, serving
from tests.support.until import async_until


class ManualExecutor:
    def __init__(self) -> None:
        self.calls: list[tuple[Callable[..., None], tuple[Any, ...]]] = []

    def submit(self, function: Callable[..., None], *arguments: Any) -> None:
        self.calls.append((function, arguments))


@pytest.mark.parametrize(
    ("count", "can_poll", "sizes"), [(1, True, [1]), (10, True, [4, 2, 1, 1, 1, 1]), (4, False, [1, 1, 1, 1])]
)
def test_replies_wait_only_while_more_requests_are_queued(count: int, can_poll: bool, sizes: list[int]) -> None:
    executor: Any = ManualExecutor()
    dispatcher = Dispatcher(executor, 2)
    source = RequestSource(lambda request: [(request, None)])
    collected: list[int] = []
    source.on_reply = lambda: collected.append(len(dispatcher.collect(source, can_poll=can_poll)))
    dispatcher.submit(source, [Commit(TxId.new()) for _ in range(count)])
    dispatcher.collect(source, can_poll=can_poll)
    for function, arguments in executor.calls:
        function(*arguments)
    assert collected == sizes


class Flights(RemoteStep):
    concurrency = 2

    def __init__(self, directory: Path) -> None:
        super().__init__("flights", f"sqlite:///{directory}/flights.db")
        self.gates = {"first": threading.Event(), "others": threading.Event()}

    def do(self, txid: TxId, payload: str) -> None:
        assert self.gates[payload].wait(60)

    def undo(self, txid: TxId, payload: str, result: Any) -> None: ...


def test_reply_is_sent_while_all_threads_hang(tmp_path: Path) -> None:
    async def test(flights: Flights) -> None:
        node = FakeNode()
        async with serving(flights, node):
            first, *others = [
                asyncio.create_task(node.prepare(TxId.new(), each)) for each in ["first", *["others"] * 9]
            ]
            source = flights._parts[""].source
            await async_until(lambda: len(source.branches) == 10 and source.is_polled)
            flights.gates["first"].set()
            try:
                assert (await asyncio.wait_for(first, 30))[0] == VoteKind.YES
            finally:
                flights.gates["others"].set()
            await asyncio.gather(*others)

    with closing(Flights(tmp_path)) as flights:
        asyncio.run(test(flights))

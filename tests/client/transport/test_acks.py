"""Commit acknowledgements from any thread are batched, and none is lost."""

import asyncio
import threading

from raftcoord.client.transport.acks import AsyncAckBatcher, Batch, next_batch_delay_s
from raftcoord.errors import Unavailable
from raftcoord.types import TxId
from tests.support import memory


class Node:
    """A fake node that expects ``awaited`` acknowledgements. ``open`` counts the batches in flight."""

    def __init__(self, awaited: int = 1) -> None:
        self.all_taken = asyncio.Event()
        self._awaited = awaited
        self.taken: list[TxId] = []
        self.open = self.largest = 0
        self.answers = asyncio.Event()
        self.answers.set()

    async def complete(self, batch: Batch) -> None:
        self.taken += batch
        self.largest = max(self.largest, len(batch))
        if len(self.taken) == self._awaited:
            self.all_taken.set()
        self.open += 1
        try:
            await asyncio.sleep(0)
            await self.answers.wait()
        finally:
            self.open -= 1


def run(scene: object) -> None:
    async def limited() -> None:
        async with asyncio.timeout(30):
            await scene  # type: ignore[misc]

    asyncio.run(limited())


def test_acks_from_many_threads_are_batched() -> None:
    async def scene() -> None:
        txids = [TxId.new() for _ in range(5000)]
        node = Node(len(txids))
        completing = AsyncAckBatcher(asyncio.get_running_loop(), node.complete)

        def add(share: list[TxId]) -> None:
            for txid in share:
                completing.add(txid, ("a",))

        threads = [threading.Thread(target=add, args=(txids[number::4],)) for number in range(4)]
        for thread in threads:
            thread.start()
        await node.all_taken.wait()
        assert sorted(node.taken) == sorted(txids)
        assert 1 < node.largest <= 500
        for thread in threads:
            thread.join()
        await completing.close()

    run(scene())


def test_close_flushes_acks_and_leaks_no_task() -> None:
    async def scene() -> None:
        node, txid = Node(), TxId.new()
        completing = AsyncAckBatcher(asyncio.get_running_loop(), node.complete)
        completing.add(txid, ("a",))
        await completing.close()
        assert node.taken == [txid]
        assert asyncio.all_tasks() == {asyncio.current_task()}

    run(scene())


def test_close_does_not_wait_for_silent_node() -> None:
    async def scene() -> None:
        node = Node()
        node.answers.clear()
        completing = AsyncAckBatcher(asyncio.get_running_loop(), node.complete)
        completing.add(TxId.new(), ("a",))
        await completing.close()
        assert node.open == 0
        assert asyncio.all_tasks() == {asyncio.current_task()}

    memory.run(scene)


def test_failed_ack_does_not_block_later_acks() -> None:
    async def scene() -> None:
        told: list[TxId] = []
        first, second = TxId.new(), TxId.new()

        async def complete(batch: Batch) -> None:
            if first in batch:
                raise Unavailable("no node")
            told.extend(batch)

        completing = AsyncAckBatcher(asyncio.get_running_loop(), complete)
        completing.add(first, tuple(f"b{number}" for number in range(500)))
        completing.add(second, ("a",))
        await completing.close()
        assert told == [second]

    run(scene())


def test_ack_added_after_previous_batch_finished_is_sent() -> None:
    async def scene() -> None:
        taken: asyncio.Queue[TxId] = asyncio.Queue()

        async def complete(batch: Batch) -> None:
            taken.put_nowait(*batch)

        completing = AsyncAckBatcher(asyncio.get_running_loop(), complete)
        for _ in range(3):
            txid = TxId.new()
            completing.add(txid, ("a",))
            assert await taken.get() == txid
            await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}))  # the report has ended
        await completing.close()

    run(scene())


def test_batch_delay_grows_only_at_moderate_rates() -> None:
    assert [next_batch_delay_s(count, 0.5) for count in (0, 1, 10, 64, 5000)] == [0.1, 0.1, 0.5, 0.25, 0.1]

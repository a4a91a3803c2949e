"""A node frees a transaction's payloads and results when it has responded."""

import asyncio
import gc
import tracemalloc
from typing import Any

import pytest

from tests.node.world import SILENCE, YES, Bank, Caller, new_txid, serving_one

COUNT = 10
LARGE = "x" * 60_000


@pytest.mark.parametrize("method", ["submit", "saga"])
@pytest.mark.parametrize("script", [{}, {"commit": SILENCE}], ids=["finished", "hung commit"])
async def test_node_keeps_no_payload_or_result(method: str, script: dict[str, Any]) -> None:
    async with serving_one() as served:
        await Bank("a", prepare=[*YES, LARGE]).join(served)
        await Bank("b", **script).join(served)
        caller = await Caller.of(served)

        async def run_transactions() -> int:
            payloads = {"a": LARGE, "b": LARGE}
            await asyncio.gather(*(caller.begin(method, new_txid(), payloads, 1000, "completed") for _ in range(COUNT)))
            await asyncio.sleep(0.1)
            gc.collect(1)
            return tracemalloc.get_traced_memory()[0]

        tracemalloc.start()
        try:
            before = await run_transactions()  # the first ones also enlarge the buffers
            grown = await run_transactions() - before
        finally:
            tracemalloc.stop()
        assert grown < COUNT * len(LARGE) / 2

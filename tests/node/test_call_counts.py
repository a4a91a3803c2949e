"""A transfer costs three nodes no more Python calls than it did.

The nodes run in one event loop with a virtual clock, so the count is the same in every run. It includes their
heartbeats and ledger writes, and the RPC code of the scripted client and participants.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from raftcoord._internal.env import Env
from raftcoord.api.fields import APPLIED, DECIDED
from raftcoord.config import Address, Config, NodeConfig
from raftcoord.consensus.consensus import Consensus
from raftcoord.consensus.sync_thread import DiskExecutor
from raftcoord.node.node import Node
from raftcoord.storage.node_db import NodeDb
from raftcoord.types import NodeName, State
from tests.node.world import NOW_MS, Bank, Caller, new_txid
from tests.support.calls import count_calls
from tests.support.until import async_until

TRANSFERS: Final = 64
BANKS: Final = ("a", "b")


class QuickRunner(DiskExecutor):
    """Writes in the event loop, and takes no virtual time."""

    can_sync_inline = True

    def run(self, work: Callable[[], Any], done: Callable[[Any, BaseException | None], None]) -> None:
        asyncio.get_running_loop().call_soon(lambda: done(work(), None))


class Running(NamedTuple):
    node: Node
    consensus: Consensus


@asynccontextmanager
async def run_cluster(home: Path) -> AsyncIterator[Running]:
    """Start three nodes, and yield the leader."""
    loop = asyncio.get_running_loop()
    places = tuple(
        NodeConfig(NodeName(name), Address("127.0.0.1", 7400 + at), Address("127.0.0.1", 7500 + at), home / name)
        for at, name in enumerate(("n1", "n2", "n3"))
    )
    config = Config("test", places)
    halted: list[Exception] = []
    nodes = []
    async with AsyncExitStack() as stack:
        for place in places:
            env = Env(lambda: NOW_MS + int(1000 * loop.time()), random.Random(place.name))
            db = NodeDb.open(place.data_dir, cluster_name="test", node=place.name, entropy=env.rng.randbytes)
            stack.callback(db.close)
            consensus = Consensus(config, place.name, db, env, on_halt=halted.append, runner=QuickRunner())
            node = Node(config, place.name, consensus, db, env, on_halt=halted.append)
            await node.start()
            stack.push_async_callback(node.stop)
            nodes.append(Running(node, consensus))
        await asyncio.sleep(3)
        (leader,) = (each for each in nodes if each.consensus.is_leader)
        yield leader
    assert not halted


async def transfer(caller: Caller, wait: str, *, is_keyed: bool) -> None:
    txid = new_txid(NOW_MS + int(1000 * asyncio.get_running_loop().time()))
    payload_digest = "0" * 16 if is_keyed else ""
    if is_keyed:
        await caller.begin("bind_key", txid.hex(), 5000, txid.ms)
    payloads = {name: {"account": 7, "amount": 1} for name in BANKS}
    state, *_ = await caller.begin("submit", txid, payloads, 5000, wait, payload_digest)
    assert state == State.COMMITTED


@pytest.mark.parametrize(
    ("callers", "wait", "is_keyed", "calls"),
    [
        (1, DECIDED, False, 1030),
        (1, APPLIED, False, 1045),
        (1, DECIDED, True, 1640),
        (64, DECIDED, False, 457),
        (64, DECIDED, True, 617),
    ],
)
async def test_calls_of_a_transfer(tmp_path: Path, callers: int, wait: str, is_keyed: bool, calls: int) -> None:
    async with run_cluster(tmp_path) as leader:
        for number, name in enumerate(BANKS, 1):
            bank = Bank(name)
            bank.identity = f"{number:032x}"
            await bank.join(leader)
        caller = await Caller.of(leader)
        await transfer(caller, wait, is_keyed=is_keyed)
        await asyncio.sleep(1)

        with count_calls() as counted:
            for _ in range(TRANSFERS // callers):
                await asyncio.gather(*(transfer(caller, wait, is_keyed=is_keyed) for _ in range(callers)))
                await asyncio.sleep(0.004 * callers)
        await async_until(lambda: not leader.consensus.ledger.open_count)
    counted.check(calls, per=TRANSFERS)

"""A node in a thread, over a log that the test writes. The service, the ledger and the client are the real ones."""

import asyncio
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

from raftcoord import Client, TxId
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.damages import Damage
from raftcoord.core.tables.decision import Decision
from raftcoord.core.tables.lost_range import LostRange
from raftcoord.core.tables.table import Command
from raftcoord.core.tables.version import NEWEST
from raftcoord.databases import gid as gids
from raftcoord.databases.gid import Gid
from tests.databases.banks import CLUSTER
from tests.node.local_consensus import Log
from tests.node.world import Clock, Served, serving
from tests.support.memory_store import fields


class Nodes:
    """A running node and a ``client`` connected to it."""

    def __init__(self, served: Served, log: Log, loop: asyncio.AbstractEventLoop) -> None:
        self._served = served
        self._log = log
        self._loop = loop
        self.addresses = [f"127.0.0.1:{served.node.client_port}"]
        self.client = Client.from_addresses(self.addresses)

    def append(self, command: Command) -> None:
        """Commit a command."""

        async def do() -> None:
            self._log.append(command)

        asyncio.run_coroutine_threadsafe(do(), self._loop).result(10)

    def set_clock(self, ahead_ms: int) -> None:
        """Set the node's clock."""
        self._served.clock.ms = int(time.time() * 1000) + ahead_ms

    @property
    def ledger(self) -> Ledger:
        return self._served.consensus.ledger

    def add_resource(self, name: str) -> None:
        """Register a database, as its resolver's hello does."""
        self._served.node.sessions.add_resources([name])

    def decision(self, txid: TxId) -> Decision | None:
        return self._served.decision(txid)

    def damages(self) -> list[Damage]:
        return list(self._served.consensus.ledger.damages())

    def queue(self, name: str) -> int:
        return self._served.node.queue_usage()[name][0]

    def state(self, txid: TxId) -> str:
        return str(self.client.status(txid).state)

    def outstanding(self, txid: TxId) -> tuple[str, ...]:
        decision = self.decision(txid)
        assert decision is not None
        return decision.outstanding

    @staticmethod
    def gid(branch: str, txid: TxId | None = None) -> Gid:
        return gids.make(CLUSTER, txid or TxId.new(), branch)


@contextmanager
def running(gap: LostRange | None = None) -> Iterator[Nodes]:
    """Run a single-node cluster. With ``gap``, simulate a recovery that may have lost that period's decisions."""
    made: list[Nodes] = []
    ready, done = threading.Event(), asyncio.Event()
    clock, log = Clock(), Log("n1")
    clock.ms = int(time.time() * 1000)
    known = {"version": NEWEST} if gap is None else {"gap": gap}
    log.nodes[0].ledger = Ledger(fields(cluster=CLUSTER, **known))
    loop = asyncio.new_event_loop()

    async def serve() -> None:
        async with serving(log, clock=clock) as (served,):
            made.append(Nodes(served, log, loop))
            ready.set()
            await done.wait()

    thread = threading.Thread(target=lambda: loop.run_until_complete(serve()), daemon=True)
    thread.start()
    assert ready.wait(10)
    try:
        yield made[0]
    finally:
        made[0].client.close()
        loop.call_soon_threadsafe(done.set)
        thread.join(10)
        loop.close()

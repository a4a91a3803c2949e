"""A leader that cannot copy its damaged ledger hands over. A healthy leader stays, whatever the receiver says."""

import asyncio
from pathlib import Path

import pytest

from raftcoord.errors import CorruptionError
from raftcoord.limits import NodeBounds
from raftcoord.storage.schema import PAGE_BYTES
from raftcoord.tools.drills.pages import hide_last_row, iter_pages
from raftcoord.types import TxId
from tests.consensus.cluster import Cluster, config_in
from tests.storage.damage import flip
from tests.support.until import async_until

SHORT_LOG = NodeBounds(log_tail_entries=5, log_compact_slack=5, copy_retry_ms_min=20)


async def leave_follower_behind(cluster: Cluster) -> tuple[str, str, list[TxId]]:
    """Return the leader, a stopped follower that needs a snapshot, and the commits that it lacks."""
    await cluster.start()
    await cluster.voting(*cluster.names)
    away = (await cluster.followers())[0]
    await cluster.stop(away)
    txids = [await cluster.decided(await cluster.leader()) for _ in range(30)]
    leader = await cluster.leader()
    await async_until(cluster.nodes[leader].store_soon(), "the ledger to be stored")
    await async_until(lambda: cluster.nodes[leader].status.position().log_first > 10, "the log to be compacted")
    return leader, away, txids


@pytest.mark.parametrize("damage", ["hidden row", "changed row"])
def test_returning_follower_gets_the_ledger_of_a_healthy_node(tmp_path: Path, damage: str) -> None:
    async def test() -> None:
        async with Cluster(config_in(tmp_path), SHORT_LOG) as cluster:
            damaged, away, txids = await leave_follower_behind(cluster)
            await async_until(lambda: not cluster.nodes[damaged]._host.busy, "the disk to be idle")
            cluster.dbs[damaged]._checkpoint("TRUNCATE")
            node_db = cluster.dbs[damaged].directory / "node.db"
            if damage == "hidden row":
                hide_last_row(node_db, "decisions")
            else:
                flip(node_db, next(iter_pages(node_db, "decisions")) + PAGE_BYTES - 1, 0)
            await cluster.start(away)
            await cluster.agreed()
            assert all(map(cluster.nodes[away].ledger.decision, txids))
            assert [name for name, node in cluster.nodes.items() if node.status.is_corrupt] == [damaged]
            assert await cluster.leader() != damaged

    asyncio.run(test())


def test_receiver_that_rejects_every_copy_causes_no_election(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rejected: list[Path] = []

    def reject(db: object, path: Path, info: object) -> None:
        rejected.append(path)
        raise CorruptionError("the receiver's disk has changed the copy")

    async def test() -> None:
        async with Cluster(config_in(tmp_path), SHORT_LOG) as cluster:
            leader, away, _ = await leave_follower_behind(cluster)
            term = cluster.nodes[leader].term
            await cluster.start(away)
            await async_until(lambda: len(rejected) >= 4, "several copies")
            assert (await cluster.leader(), cluster.nodes[leader].term) == (leader, term)
            assert not cluster.nodes[leader].status.is_corrupt

    monkeypatch.setattr("raftcoord.storage.node_db.NodeDb.install", reject)
    asyncio.run(test())

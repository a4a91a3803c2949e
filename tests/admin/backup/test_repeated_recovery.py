"""A recovered cluster meets nodes that missed the recovery: original nodes, and those of an earlier recovery."""

import asyncio
import time
from collections.abc import Callable, Coroutine
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord.admin.backup import recovery as founding
from raftcoord.config import Config
from raftcoord.consensus import peers
from raftcoord.consensus.peers import Peers
from raftcoord.core.ledger import Ledger
from raftcoord.core.releases import NodeRelease, make_own_release
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.lost_range import LostRange
from raftcoord.core.tables.table import TableContent
from raftcoord.errors import Superseded
from raftcoord.storage.node_db import NodeDb
from tests.consensus.cluster import Cluster, config_in
from tests.support.until import async_until

CLUSTER = "00112233aabbccdd"


def run(directory: Path, test: Callable[[Cluster], Coroutine[Any, Any, None]]) -> None:
    async def within() -> None:
        async with Cluster(config_in(directory, 3)) as cluster:
            await cluster.start()
            await cluster.propose(await cluster.leader(), SetClusterId(CLUSTER))
            await stored(cluster)
            await cluster.stop()
            await test(cluster)

    asyncio.run(within())


async def stored(cluster: Cluster) -> None:
    """Wait until every node has applied the same entries and stored the changes in node.db. A new leader's first entry
    changes nothing.
    """
    await cluster.agreed()
    nodes = cluster.nodes.values()
    await async_until(
        lambda: not any(node.ledger.changed_count or node._host.busy for node in nodes), "it to be stored"
    )


def founded_anew(config: Config, name: str, ahead_ms: int) -> None:
    """Recover the cluster from the stored ledger of that node."""
    directory, now_ms = config.node(name).data_dir, time.time_ns() // 1_000_000
    copy, moved = directory.with_name(f"copy-{now_ms}"), directory.with_name(f"before-{now_ms}")
    with closing(NodeDb.open(directory, cluster_name=config.cluster, node=name)) as db:
        db.snapshot_to(copy)
    founding.recover_cluster(config, name, copy, founding.lost_range_end_ms(now_ms, ahead_ms), moved, now_ms=now_ms)


async def end(cluster: Cluster, *names: str) -> None:
    """Wait until these nodes, and no others, have stopped."""
    await async_until(lambda: len(cluster.halted) >= len(names), f"{names} to end")
    assert {(name, type(error)) for name, error in cluster.halted} == {(name, Superseded) for name in names}
    await async_until(lambda: cluster.nodes["n1"].is_leader, "n1 to lead alone")


def test_second_recovery_halts_nodes_of_first(tmp_path: Path) -> None:
    """Two of three would continue the old cluster under the same id. The second recovery has a shorter --ahead."""

    async def test(cluster: Cluster) -> None:
        founded_anew(cluster.config, "n1", 300_000)
        await cluster.start("n1")
        for name in ("n2", "n3"):
            cluster.config.node(name).data_dir.rename(tmp_path / f"{name}.before")
            await cluster.start(name)
            await cluster.change("add", name)
            await cluster.voting(*cluster.nodes)
        await stored(cluster)
        await cluster.stop()
        founded_anew(cluster.config, "n1", 5_000)
        await cluster.start()
        await end(cluster, "n2", "n3")

    run(tmp_path, test)


def ledger(*recovery: int) -> Ledger:
    """Return the ledger of a cluster after these recoveries."""
    gap = TableContent({"gap": LostRange(*recovery)}) if recovery else TableContent()
    return Ledger({"founding": TableContent({"cluster": CLUSTER}), "gap": gap})


@pytest.mark.parametrize(
    ("said", "has_missed_it"),
    [
        ({"recovery": 5}, False),
        ({"recovery": 4, "lost_until_ms": 99}, True),
        ({"recovery": 6, "lost_until_ms": 80}, False),
    ],
)
def test_latest_recovery_wins_over_longest_lost_range(said: dict[str, int], has_missed_it: bool) -> None:
    """One backup was restored twice, the second time with a shorter --ahead."""
    here: Any = SimpleNamespace(_ledger=lambda: ledger(5, 0, 90))
    name: Any = "n2"
    with pytest.raises(Superseded) if has_missed_it else nullcontext():
        Peers._check_recovery(here, name, said)


def old_before_the_recovery(name: str, of: Ledger) -> NodeRelease:
    return make_own_release(name, of) if of.recovery_number else NodeRelease("0.0", 3, 3, 3)


def test_node_from_before_recovery_halts_even_if_it_runs_old_release(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A refusal because of the release alone would not stop it."""

    async def test(cluster: Cluster) -> None:
        founded_anew(cluster.config, "n1", 300_000)
        await cluster.start("n1")
        monkeypatch.setattr(peers, "make_own_release", old_before_the_recovery)
        await cluster.start("n2", "n3")
        await end(cluster, "n2", "n3")

    run(tmp_path, test)

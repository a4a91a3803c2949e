"""Nodes with ``no_founding`` create a ledger only when all of them were told to, and join as usual."""

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from tests.consensus.cluster import Cluster, HeldRunner, config_in
from tests.support.until import async_until


def run(directory: Path, test: Callable[[Cluster], Coroutine[Any, Any, None]]) -> None:
    async def within() -> None:
        async with Cluster(config_in(directory)) as cluster:
            cluster.no_founding = True
            await test(cluster)
            assert cluster.halted == []

    asyncio.run(within())


def tell(cluster: Cluster, *names: str) -> None:
    for name in names or cluster.names:
        cluster.nodes[name].founding.allow()


async def check_held(cluster: Cluster, name: str) -> None:
    """Wait until the other nodes have reached ``name``, and check that it prevents the founding."""
    others = [each for each in cluster.nodes if each != name]
    await async_until(lambda: all("raftcoord found" in cluster.link(each, name)["why"] for each in others), "refusals")
    assert cluster.nodes[name].founding.is_held
    assert not cluster.dbs[name].load().peers
    assert [node.members for node in cluster.nodes.values()] == [None] * 3


def test_founding_continues_after_only_some_nodes_were_told(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        tell(cluster, "n1", "n2")
        await async_until(lambda: cluster.link("n1", "n2")["up"], "n1 to meet n2")
        await check_held(cluster, "n3")
        await cluster.stop()
        await cluster.start()
        await check_held(cluster, "n3")
        tell(cluster, "n3")
        await cluster.decided(await cluster.leader())

    run(tmp_path, test)


def test_node_that_restarts_before_it_stores_the_members_is_not_held_again(tmp_path: Path) -> None:
    class StopsBeforeMembers(HeldRunner):
        def release(self) -> None:
            if len(self.cluster.dbs["n3"].load().peers) < 2:
                super().release()

        cluster: Cluster

    async def test(cluster: Cluster) -> None:
        runner = StopsBeforeMembers()
        runner.cluster = cluster
        await cluster.start("n1", "n2")
        await cluster.start("n3", runner=runner)
        tell(cluster)
        await cluster.decided(await cluster.leader_but("n3"))
        await async_until(lambda: runner.waiting, "the write of the members")
        runner.waiting.clear()
        cluster.nodes["n3"]._host.busy = False
        assert cluster.nodes["n3"].members is None
        await cluster.stop("n3")
        await cluster.start("n3")
        await cluster.voting("n1", "n2", "n3")

    run(tmp_path, test)


def test_wiped_nodes_do_not_found_a_second_ledger(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start()
        tell(cluster)
        await cluster.decided(await cluster.leader())
        await cluster.agreed()
        await cluster.wipe("n2")
        await cluster.wipe("n3")
        tell(cluster)  # `raftcoord found` does not do this while a node has a ledger
        await async_until(lambda: cluster.link("n2", "n3")["up"], "n2 to meet n3")
        assert cluster.nodes["n2"].members is cluster.nodes["n3"].members is None
        await cluster.wipe("n1")
        await check_held(cluster, "n1")

    run(tmp_path, test)


def test_one_held_node_delays_nodes_without_the_option(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start("n1")
        cluster.no_founding = False
        await cluster.start()
        await check_held(cluster, "n1")
        tell(cluster, "n1")
        await cluster.decided(await cluster.leader())

    run(tmp_path, test)

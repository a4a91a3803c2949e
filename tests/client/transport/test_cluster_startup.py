"""The client waits for a new cluster to form."""

import asyncio

from tests.client.scripted_node import CLUSTER, client_of, cluster


def test_cluster_id_waits_for_bootstrap() -> None:
    async def run() -> None:
        async with cluster(1) as (node,), client_of([node]) as client:
            node.cluster = ""
            asking = asyncio.ensure_future(client.cluster_id(timeout=20))
            while node.methods.count("node") < 2:
                assert not asking.done(), asking.exception()
                await asyncio.sleep(0.001)
            node.cluster = CLUSTER
            assert await asking == CLUSTER

    asyncio.run(run())

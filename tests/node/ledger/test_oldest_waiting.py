"""The oldest open transactions are found however many are open."""

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.overdue import find_late_decisions
from raftcoord.types import TxId, Verdict
from tests.node.local_consensus import Log
from tests.node.world import serving


async def test_truncated_listing_includes_oldest_transactions() -> None:
    async with (
        serving(Log("n1")) as [served],
        AsyncClient.from_addresses([f"127.0.0.1:{served.node.client_port}"]) as client,
    ):
        txids = [TxId.new(1_000 + 50 * number, bytes(10)) for number in range(30)]
        for txid in txids:
            await client.decide(txid, Verdict.COMMIT, ["a"])
        found = await find_late_decisions(client, 4)
        everything = await find_late_decisions(client)
    assert (found.rows[0]["txid"], found.rows[-1]["txid"], found.is_all) == (txids[0], txids[-1], False)
    assert ([row["txid"] for row in everything.rows], everything.is_all) == (txids, True)

"""A node's background work finishes when every commit takes longer than the node's timeouts."""

import asyncio

import pytest

from raftcoord.core.tables.decisions import Decide
from raftcoord.limits import NodeBounds
from raftcoord.types import Verdict
from tests.node.local_consensus import Log
from tests.node.world import Bank, new_txid, serving, serving_one

VIRTUAL_TIMEOUT_S = 3_600


def committed(*branches: str) -> Decide:
    return Decide(new_txid(), Verdict.COMMIT, branches, "", "", 0)


@pytest.mark.parametrize("commit_s", [3.5, 100.0])
async def test_new_leader_completes_inherited_decisions(commit_s: float) -> None:
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        await n1.node.stop()
        bank, inherited = await Bank("a").join(n2), committed("a")
        log.append(inherited)
        n2.consensus.commit_s = commit_s
        log.lead(n2.consensus)
        await asyncio.sleep(commit_s - 0.1)
        assert bank.heard == [], "nothing has been committed in the new term yet"
        await asyncio.sleep(commit_s + 10)
        assert n2.consensus.ledger.open_count == 0


async def test_acknowledgements_beyond_the_first_batch_are_recorded() -> None:
    async with serving_one(bounds=NodeBounds(acks_gathered_max=2)) as served:
        served.consensus.commit_s = 6.0
        for _ in range(6):
            served.consensus.log.append(made := committed("a"))
            served.node.completion.add(made.txid, "a")
        await asyncio.sleep(60)
        assert served.consensus.ledger.open_count == 0
        assert served.node.completion.flush()

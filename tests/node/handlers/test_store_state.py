"""Before each prepare, an instance receives the votes and commits that its store must have."""

import asyncio
from typing import Any

import pytest

from raftcoord.api.messages.losses import STORE_STATE, StoreState
from raftcoord.core.tables.commits import Commits
from raftcoord.core.tables.damages import LOSS_CODE, Heuristic, Settle
from raftcoord.core.tables.decisions import Close, Complete, Decide
from raftcoord.core.tables.participants import Bind
from raftcoord.errors import Unavailable
from raftcoord.rpc.connection import Connection
from raftcoord.types import TxId, Verdict
from tests.node.world import NO, NOW_MS, SILENCE, Bank, Caller, Served, new_txid, serving_one
from tests.support.until import async_until

IDENTITY = "1a" * 16


class Instance(Bank):
    """An instance of the participant ``seats`` that records the states that it receives."""

    def __init__(self, **script: Any) -> None:
        super().__init__("seats", **script)
        self.identity = IDENTITY
        self.states: list[StoreState] = []

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        if method == STORE_STATE:
            self.states.append(StoreState.read(params))


def decide(served: Served, txid: TxId, branch: str = "seats", verdict: Verdict = Verdict.COMMIT) -> TxId:
    served.consensus.log.append(Decide(txid, verdict, (branch,), "", "", NOW_MS))
    return txid


async def list_votes_at_next_prepare(served: Served, instance: Instance) -> set[TxId]:
    """Submit an order, and return the votes that the node has named since the last call."""
    await (await Caller.of(served)).submit(new_txid(), "seats")
    named = {txid for state in instance.states for txid in state.votes}
    instance.states.clear()
    return named


async def test_commit_is_named_before_the_next_prepare_and_only_once() -> None:
    async with serving_one() as served:
        await (instance := Instance(prepare=NO, commit=SILENCE)).join(served)
        for _ in range(3):
            txid = decide(served, new_txid())
            assert txid in await list_votes_at_next_prepare(served, instance)
            assert not await list_votes_at_next_prepare(served, instance)


async def test_own_votes_cause_no_notification() -> None:
    async with serving_one() as served:
        await (instance := Instance(commit=SILENCE)).join(served)
        for _ in range(3):
            assert not await list_votes_at_next_prepare(served, instance)


@pytest.mark.parametrize("stuck_branch", ["seats", "another"])
async def test_latest_vote_is_named_among_many_open_commits(stuck_branch: str) -> None:
    """The other transactions have voted earlier, but are decided later, as with a slow payment."""
    async with serving_one() as served:
        await (instance := Instance(prepare=NO, commit=SILENCE)).join(served)
        earlier = [new_txid() for _ in range(2_100)]
        latest = decide(served, new_txid())
        for txid in earlier:
            decide(served, txid, stuck_branch)
        named = await list_votes_at_next_prepare(served, instance)
        assert latest in named
        assert len(named) <= 10


async def test_old_txid_is_named_if_it_is_decided_last() -> None:
    async with serving_one() as served:
        await (instance := Instance(prepare=NO, commit=SILENCE)).join(served)
        old = new_txid()
        for _ in range(100):
            decide(served, new_txid())
        assert decide(served, old) in await list_votes_at_next_prepare(served, instance)


async def test_votes_that_the_store_may_lack_are_not_named() -> None:
    async with serving_one() as served:
        log = served.consensus.log
        log.append(Bind("seats", IDENTITY, "", "ops", NOW_MS - 1))
        await (instance := Instance(prepare=NO, commit=SILENCE, abort=SILENCE)).join(served)
        closed, accepted, completed = (decide(served, new_txid()) for _ in range(3))
        assert await list_votes_at_next_prepare(served, instance) == {closed, accepted, completed}

        log.append(Close(((closed, ("seats",)),), "ops", "gone", NOW_MS))
        log.append(Heuristic(accepted, "seats", LOSS_CODE, NOW_MS))
        log.append(Settle(((accepted, ("seats",)),), "ops", NOW_MS))
        log.append(Complete(((completed, ("seats",)),)))
        log.append(Decide(new_txid(), Verdict.COMMIT, ("seats",), "", "", NOW_MS - 2))  # in a replaced store
        decide(served, new_txid(), verdict=Verdict.ABORT)
        txid = decide(served, new_txid())
        assert await list_votes_at_next_prepare(served, instance) == {txid}


async def test_evidence_of_a_commit_survives_a_failed_proposal() -> None:
    async with serving_one() as served:
        await (instance := Instance(commit=SILENCE)).join(served)
        await (await Caller.of(served)).submit(txid := new_txid(), "seats")
        await instance.hears("commit", txid)
        served.consensus.refusing = Unavailable("no leader")
        instance.speak(True)
        await asyncio.sleep(1)  # virtual time
        served.consensus.refusing = None
        ledger = served.consensus.ledger
        await async_until(lambda: ledger.open_decision(txid) is None)
        assert ledger[Commits].get_txids("seats", ledger.participants["seats"].at_ms) == (txid,)

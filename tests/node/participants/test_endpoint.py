"""Any Endpoint implementation can serve a branch, even without a connection."""

import asyncio
from typing import Any

import pytest

from raftcoord.limits import NodeBounds
from raftcoord.node.participants.sessions import DeliveryFailure, OnFinished, OnVote
from raftcoord.types import State, TxId, Verdict, Vote
from tests.node.world import Caller, new_txid, serving_one
from tests.support.until import async_until


class InProcessEndpoint:
    """An in-process endpoint."""

    def __init__(self, vote: Vote, *told: DeliveryFailure | None) -> None:
        self.vote = vote
        self.answers = [*told, None]
        self.heard: list[tuple[TxId, Any]] = []
        self.closed = False
        self.gone = False
        self.busy = False
        self.waiting = 0

    def is_busy_for(self, client_tag: int) -> bool:
        return self.busy

    def prepare(self, txid: TxId, payload: Any, timeout_ms: int, voted: OnVote, is_call: bool, client_tag: int) -> None:
        self.heard.append((txid, payload))
        asyncio.get_running_loop().call_soon(voted, self.vote)

    def finish(self, txid: TxId, verdict: Verdict, finished: OnFinished, is_conditional: bool) -> None:
        self.heard.append((txid, verdict))
        asyncio.get_running_loop().call_soon(finished, self.answers.pop(0))

    def notify(self, method: str, params: list[Any]) -> None:
        assert params == [0]

    def close(self, reason: str) -> None:
        self.closed = True
        self.gone = True


@pytest.mark.parametrize(("vote", "outcome"), [(Vote.yes(), Verdict.COMMIT), (Vote.no("sold out"), Verdict.ABORT)])
async def test_in_process_endpoint_votes_and_gets_outcome(vote: Vote, outcome: Verdict) -> None:
    async with serving_one(bounds=NodeBounds(delivery_retry_ms_min=1)) as served:
        here, other = (
            InProcessEndpoint(vote, DeliveryFailure("internal", "not now")),
            InProcessEndpoint(Vote.yes(), DeliveryFailure("internal", "not now")),
        )
        for name, endpoint in (("a", here), ("b", other)):
            served.node.sessions.add(name, "1", endpoint)
        client, txid = await Caller.of(served), new_txid()
        answer = await client.submit(txid, "a", "b", wait="completed")
        assert (answer[0] == State.COMMITTED) == (outcome is Verdict.COMMIT)
        await async_until(lambda: other.heard.count((txid, outcome)) == 2)
        assert here.heard.count((txid, outcome)) == (2 if outcome is Verdict.COMMIT else 0)


async def test_closed_or_busy_endpoint_gets_no_prepare() -> None:
    async with serving_one() as served:
        here, client = InProcessEndpoint(Vote.yes()), await Caller.of(served)
        served.node.sessions.add("a", "1", here)
        here.busy = True
        assert (await client.refused("submit", new_txid(), {"a": 1}, 50, "decided")).code == "overloaded"
        here.busy, here.gone = False, True
        assert (await client.submit(new_txid(), "a", timeout_ms=50))[0] == State.ABORTED
        assert here.heard == []

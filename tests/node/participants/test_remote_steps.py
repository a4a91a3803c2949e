"""What a node receives from the worker of a RemoteStep."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import AbortCause, ParticipantUnavailable, testing
from raftcoord._internal.env import Env
from raftcoord.config import Address
from raftcoord.node.participants.sessions import Sessions, VoteUnknown
from raftcoord.participants.interface import Participant
from raftcoord.participants.interface.clusters import split_by_cluster
from raftcoord.participants.steps import VoteNo
from raftcoord.participants.worker import Worker
from raftcoord.types import TxId, Vote
from tests.node.world import serving_one
from tests.participants import saga_steps
from tests.participants.test_repeated_steps import DECLINED, SEAT, Scripted, decline
from tests.support.until import async_until, until

REAL_TIME = True


@asynccontextmanager
async def connect(participant: Participant) -> AsyncIterator[Sessions]:
    """Serve ``participant``, and yield the sessions of its node."""
    async with serving_one() as served:
        worker = Worker(participant, "step", [Address("127.0.0.1", served.node.client_port)], Env.real())
        running = asyncio.create_task(worker.run())
        try:
            await async_until(lambda: served.node.sessions.live_sessions("step"))
            yield served.node.sessions
        finally:
            worker.stop()
            await running


async def test_node_receives_decline_that_follows_exception(tmp_path: Path) -> None:
    step = Scripted(tmp_path, TimeoutError(), decline())
    txid = TxId.new()
    votes = asyncio.Queue[Vote | VoteUnknown]()
    async with connect(step) as sessions:
        session = sessions.live_sessions("step")[0]
        for refusal in (None, DECLINED):
            session.endpoint.prepare(txid, SEAT, 5000, votes.put_nowait, False, 0)
            vote = await votes.get()
            assert isinstance(vote, VoteUnknown)
            assert vote.refusal == refusal
    step.abort(txid)
    assert (step.undone, step.service.seats()) == ([txid], [])
    step.close()


@pytest.mark.parametrize("clusters", [["shop"], ["shop", "other"]])
@pytest.mark.parametrize(("make", "calls_service"), [(saga_steps.seats, True), (saga_steps.orders, False)])
async def test_node_recognizes_remote_step(make: Any, calls_service: bool, clusters: list[str], tmp_path: Path) -> None:
    with closing(make(tmp_path)) as whole:
        async with connect(split_by_cluster(whole, clusters)[0]) as sessions:
            assert ("step" in sessions.remote_steps) is calls_service


def test_temporary_refusal_of_call_leaves_transaction_usable(tmp_path: Path) -> None:
    step = Scripted(tmp_path, VoteNo("too many requests", "busy", cause=AbortCause.UNAVAILABLE))
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(step, "seats")
        with client.transaction(timeout=1) as tx, pytest.raises(ParticipantUnavailable) as raised:
            tx.call("seats", SEAT)
        assert raised.value.code == "busy"
        until(lambda: not step.prepared())
        assert step.service.seats() == []

"""Requests for a decision get the same answers whether they arrive together or one at a time."""

import asyncio
import random
from typing import Any
from unittest import mock

import pytest

from raftcoord.core.tables.locks import Acquire
from raftcoord.core.tables.table import Command
from raftcoord.errors import Overloaded
from raftcoord.limits import DECIDE_FUTURE_MS_MAX, NodeBounds
from raftcoord.node.handlers.decisions import DecideHandler
from raftcoord.rpc.codes import RpcError
from raftcoord.telemetry.events import Decided
from raftcoord.types import State, TxId
from tests.node.local_consensus import Log
from tests.node.world import NOW_MS, Bank, Caller, new_txid, serving, serving_one
from tests.support.until import async_until

Request = list[Any]


def make_request(rng: random.Random, known: list[TxId], plain: bool) -> Request:
    """Return a request as programs send it. If not all are ``plain``, some repeat a txid, and a few are wrong."""
    known.append(new_txid(NOW_MS - rng.randrange(1000)))
    txid: Any = known[-1] if plain or rng.random() < 0.9 else rng.choice(known)
    request: Request = [txid, rng.choice((0, 1, 1, 1)), [], "", 5000]
    if rng.random() < 0.2:
        request[2] = rng.choice((["bank"], ["bank", "shop"], ["shop", "bank"]))
    if not plain and rng.random() < 0.05:
        at, wrong = rng.choice(
            [
                (0, b"short"),
                (0, "text"),
                (0, new_txid(NOW_MS + 2 * DECIDE_FUTURE_MS_MAX)),
                (0, bytes(16)),
                (1, 2),
                (1, True),
                (2, ["Not a name"]),
                (2, ["bank", "bank"]),
                (2, "bank"),
                (2, [["bank"]]),
                (3, "a reason"),
                (3, 0),
                (4, 0),
                (4, 5000.0),
                (4, 4000),
            ]
        )
        request[at] = wrong
    return request[:4] if not plain and rng.random() < 0.01 else request


def summarize(answer: Any) -> tuple[Any, ...]:
    """Return the client-visible part of a response, without the log position."""
    return (answer.code,) if isinstance(answer, RpcError) else tuple(answer[:3])


@pytest.mark.parametrize("seed", range(6))
async def test_batched_and_single_decisions_give_same_results(seed: int) -> None:
    rng = random.Random(seed)
    known: list[TxId] = []
    rounds = [[make_request(rng, known, number % 2 > 0) for _ in range(rng.randrange(1, 40))] for number in range(12)]
    together, alone = [], []
    async with serving_one() as served:
        caller, consensus = await Caller.of(served), served.consensus
        with mock.patch.object(consensus, "propose_batch", wraps=consensus.propose_batch) as proposed:
            for requests in rounds:
                sent = [caller.begin("decide", *request) for request in requests]
                together += [summarize(answer) for answer in await asyncio.gather(*sent, return_exceptions=True)]
        assert any(len(call.args[0]) > 5 for call in proposed.call_args_list)
    with mock.patch.object(DecideHandler, "decide_batch", return_value=False):
        async with serving_one() as served:
            caller = await Caller.of(served)
            for request in (request for requests in rounds for request in requests):
                (answer,) = await asyncio.gather(caller.begin("decide", *request), return_exceptions=True)
                alone.append(summarize(answer))
    assert together == alone
    assert {State.COMMITTED, State.ABORTED} <= {answer[0] for answer in alone}


async def test_observer_does_not_disable_batching() -> None:
    seen: list[Any] = []
    async with serving_one() as served:
        served.node.events.attach(seen.append)
        caller, consensus, txids = await Caller.of(served), served.consensus, [new_txid() for _ in range(5)]
        with mock.patch.object(consensus, "propose_batch", wraps=consensus.propose_batch) as proposed:
            await asyncio.gather(*[caller.begin("decide", txid, 1, [], "", 5000) for txid in (*txids, txids[-1])])
    assert proposed.called
    assert [event for event in seen if type(event) is Decided] == [
        *(Decided(txid, State.COMMITTED, True) for txid in txids),
        Decided(txids[-1], State.COMMITTED, False),
    ]


async def test_single_request_skips_batch_path() -> None:
    async with serving_one() as served:
        caller = await Caller.of(served)
        with mock.patch.object(DecideHandler, "decide_batch", return_value=False) as together:
            for _ in range(5):
                assert (await caller.begin("decide", new_txid(), 1, [], "", 5000))[0] == State.COMMITTED
    assert not together.called


async def test_called_participant_receives_batched_decisions() -> None:
    async with serving_one() as served:
        caller, bank = await Caller.of(served), await Bank("bank").join(served)
        txids = [new_txid() for _ in range(9)]
        await asyncio.gather(
            *[caller.begin("decide", txid, number % 2, ["bank"], "", 5000) for number, txid in enumerate(txids)]
        )
        for number, txid in enumerate(txids):
            await bank.hears("commit" if number % 2 else "abort", txid)


async def test_batch_over_proposal_limit_is_partly_accepted() -> None:
    """The requests are then proposed one at a time, and only the excess is refused."""
    async with serving_one(bounds=NodeBounds(proposals_max=4)) as served:
        caller, consensus = await Caller.of(served), served.consensus
        propose, taken = consensus.propose, []

        def bounded(command: Command, deadline: float, done: Any) -> None:
            if len(taken) >= 4:
                raise Overloaded("4 proposals are open")
            taken.append(command)
            propose(command, deadline, done)

        with (
            mock.patch.object(consensus, "propose", bounded),
            mock.patch.object(consensus, "propose_batch", side_effect=Overloaded("no room for all")),
        ):
            sent = [caller.begin("decide", new_txid(), 1, [], "", 5000) for _ in range(9)]
            answers = await asyncio.gather(*sent, return_exceptions=True)
    assert [isinstance(answer, RpcError) for answer in answers] == [False] * 4 + [True] * 5


@pytest.mark.parametrize("branches", [None, 0, False, "", b"", {}, 0.0])
async def test_batch_refuses_non_list_branches(branches: Any) -> None:
    async with serving_one() as served:
        caller, txid = await Caller.of(served), new_txid()
        sent = [
            caller.begin("decide", new_txid(), 1, [], "", 5000),
            caller.begin("decide", txid, 1, branches, "", 5000),
        ]
        good, refused = await asyncio.gather(*sent, return_exceptions=True)
        assert (good[0], summarize(refused)) == (State.COMMITTED, ("bad_request",))
        assert served.decision(txid) is None


async def test_abort_reaches_branches_named_only_in_lock_request() -> None:
    """The program that took the locks has gone. Its transaction may have prepared at the participant."""
    log, txid = Log("n1", "n2"), new_txid()
    async with serving(log) as (_, follower):
        caller, bank = await Caller.of(follower), await Bank("bank").join(follower)
        log.append(Acquire(txid.hex(), 7, "n1", 60_000, ("x",), False, 1, NOW_MS, False, ("bank",)))
        sent = [caller.begin("decide", each, 0, [], "", 5000) for each in (new_txid(), txid)]
        await asyncio.gather(*sent)
        await bank.hears("abort", txid)


@pytest.mark.parametrize("count", [1, 5])
async def test_outcome_is_delivered_if_only_its_resent_proposal_is_answered(count: int) -> None:
    """This happens if a ledger copy replaces the first entry. A follower has no sweep that would deliver it later."""
    log, txids = Log("n1", "n2"), [new_txid() for _ in range(count)]
    async with serving(log) as (_, follower):
        caller, bank = await Caller.of(follower), await Bank("bank").join(follower)
        follower.consensus.held = True
        sent = [caller.begin("decide", each, 1, ["bank"], "", 60_000) for each in txids]
        await async_until(lambda: len(follower.consensus.waiting) == count)
        for command, _ in follower.consensus.waiting:
            log.append(command)
        follower.consensus.release()
        assert [answer[0] for answer in await asyncio.gather(*sent)] == [State.COMMITTED] * count
        for txid in txids:
            await bank.hears("commit", txid)

"""A prepare request moves to another instance if the first one stops, disconnects or reports an outage."""

import asyncio
from typing import Any

import pytest

from raftcoord.core.participant import STOPPING
from raftcoord.errors import AbortCause
from raftcoord.limits import NodeBounds
from raftcoord.node.participants.failover import UNKNOWN_VOTES_MAX
from raftcoord.participants.worker.own_votes import FAILURES_MAX
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, TxId, Verdict
from tests.node.world import NO, READ_ONLY, SILENCE, YES, Bank, Caller, Served, decided, new_txid, serving_one

IDENTITY = "ab" * 16
RETURNED = RpcError("unavailable", "participant bank is stopping", {STOPPING: True})
FAILED = RpcError("internal", "the store is down")

every_method = pytest.mark.parametrize("method", ["submit", "saga", "call"])


async def join(served: Served, *votes: Any, identity: str = IDENTITY) -> list[Bank]:
    """Connect one instance of "bank" for each vote. An idle node chooses them in this order."""
    banks = [Bank("bank", prepare=vote) for vote in votes]
    for number, bank in enumerate(banks):
        bank.instance, bank.identity = f"{number:016x}", identity
        await bank.join(served)
    return banks


async def report(bank: Bank, trouble: str) -> None:
    await bank.ask("report", "bank", 2 * bank.instance, trouble)


async def begin(served: Served, method: str, txid: TxId) -> asyncio.Future[Any]:
    client = await Caller.of(served)
    if method == "call":
        return client.begin("call", txid, "bank", "pay", 5000, 5000)
    return client.begin(method, txid, {"bank": "pay"}, 5000, "completed")


async def lose_first(served: Served, method: str, txid: TxId, first: Bank) -> Any:
    """Return the response to a request whose instance ``first`` disconnects before it votes."""
    response = await begin(served, method, txid)
    await first.hears("prepare", txid)
    first.leave()
    return await response


def succeeded(method: str, response: Any) -> bool:
    return bool(response["vote"] == "yes" if method == "call" else response[0] == State.COMMITTED)


@every_method
async def test_lost_prepare_goes_to_other_instance(method: str) -> None:
    async with serving_one() as served:
        first, _ = await join(served, SILENCE, YES)
        assert succeeded(method, await lose_first(served, method, new_txid(), first))


@every_method
@pytest.mark.parametrize("identity", [IDENTITY, ""])
async def test_stopping_instance_gets_no_more_requests(method: str, identity: str) -> None:
    async with serving_one() as served:
        first, _ = await join(served, RETURNED, YES, identity=identity)
        for _ in range(2):
            assert succeeded(method, await (await begin(served, method, new_txid())))
        assert len(first.heard) == 1


@pytest.mark.parametrize("method", ["submit", "saga"])
@pytest.mark.parametrize(("vote", "cause"), [(NO, AbortCause.VOTED_NO), (READ_ONLY, AbortCause.CONNECTION_LOST)])
async def test_branch_is_aborted_unless_repeat_votes_yes(method: str, vote: Any, cause: AbortCause) -> None:
    async with serving_one() as served:
        (first, second), txid = await join(served, SILENCE, vote), new_txid()
        assert (await lose_first(served, method, txid, first))[0] == State.ABORTED
        assert second.heard == [("prepare", txid), ("abort", txid)]
        decision = served.decision(txid)
        assert decision is not None
        assert (decision.branches, decision.cause) == (("bank",), cause.value)


@pytest.mark.parametrize("vote", [NO, READ_ONLY, RETURNED])
async def test_call_stays_in_doubt_unless_repeat_votes_yes(vote: Any) -> None:
    async with serving_one() as served:
        (first, second), txid = await join(served, SILENCE, vote), new_txid()
        with pytest.raises(RpcError) as raised:
            await lose_first(served, "call", txid, first)
        assert (raised.value.code, second.heard) == ("in_doubt", [("prepare", txid)])


async def test_no_after_returned_prepare_needs_no_abort() -> None:
    async with serving_one() as served:
        await join(served, RETURNED, NO)
        assert (await (await begin(served, "call", new_txid())))["reason"] == NO[1]


async def test_lost_prepare_is_not_repeated_without_identity() -> None:
    """The instances may not share their state, so both could hold the branch."""
    async with serving_one() as served:
        (first, second), txid = await join(served, SILENCE, YES, identity=""), new_txid()
        assert (await lose_first(served, "submit", txid, first))[0] == State.ABORTED
        assert ("prepare", txid) not in second.heard


@every_method
async def test_prepare_is_not_repeated_after_decision(method: str) -> None:
    async with serving_one() as served:
        (first, second), txid = await join(served, SILENCE, YES), new_txid()
        response = await begin(served, method, txid)
        await first.hears("prepare", txid)
        await (await Caller.of(served)).ask("decide", txid, int(State.ABORTED), [], "given up", 5000)
        first.leave()
        await asyncio.gather(response, return_exceptions=True)
        assert ("prepare", txid) not in second.heard


async def test_payload_that_crashes_instances_spares_the_rest() -> None:
    async with serving_one() as served:
        (*crashing, last), txid = await join(served, *[SILENCE] * UNKNOWN_VOTES_MAX, YES), new_txid()
        response = await begin(served, "submit", txid)
        for bank in crashing:
            await bank.hears("prepare", txid)
            bank.leave()
        assert (await response)[0] == State.ABORTED
        assert last.heard == [("abort", txid)]


@every_method
async def test_prepare_that_fails_in_outage_goes_to_healthy_instance(method: str) -> None:
    async with serving_one() as served:
        (first, _), txid = await join(served, SILENCE, YES), new_txid()
        response = await begin(served, method, txid)
        await first.hears("prepare", txid)
        await report(first, "the store is down")
        first.speak(FAILED)
        assert succeeded(method, await response)


async def test_failure_of_healthy_instance_is_not_repeated() -> None:
    async with serving_one() as served:
        _, second = await join(served, FAILED, YES)
        assert (await (await begin(served, "submit", new_txid())))[0] == State.ABORTED
        assert not second.heard


async def test_instance_with_outage_gets_work_only_if_alone_or_recovered() -> None:
    async with serving_one() as served:
        first, second = await join(served, YES, YES)

        async def count_requests_to_first() -> int:
            first.heard.clear()
            await (await begin(served, "submit", new_txid()))
            return len(first.heard)

        await report(first, "the store is down")
        assert await count_requests_to_first() == 0
        await report(first, "")
        assert await count_requests_to_first() == 2
        await report(first, "the store is down")
        second.leave()
        assert await count_requests_to_first() == 2


async def test_slow_outcome_does_not_move_to_instance_with_outage() -> None:
    async with serving_one(bounds=NodeBounds(delivery_answer_ms=5)) as served:
        (first, second), txid = await join(served, YES, YES), new_txid()
        second.script["commit"] = SILENCE
        await report(first, "the store is down")
        response = await begin(served, "submit", txid)
        await second.hears("commit", txid)
        await asyncio.sleep(0.05)
        second.speak(True)
        await response
        assert not first.heard


async def test_outcomes_avoid_an_instance_that_fails_them() -> None:
    """These outcomes have no voter here. The instance's yes votes do not count as a recovery."""
    async with serving_one() as served:
        first, second = await join(served, YES, YES)
        first.script["commit"] = FAILED
        for _ in range(3):
            assert succeeded("call", await (await begin(served, "call", new_txid())))
            txid = decided(served, "bank")
            served.node.delivery.deliver(txid, Verdict.COMMIT, "bank")
            await second.hears("commit", txid)
        assert (len(first.heard), len(second.heard)) == (4, 3)


async def test_outcome_moves_on_when_its_voter_gives_it_up() -> None:
    async with serving_one() as served:
        first, second = await join(served, YES, YES)
        first.script["commit"] = FAILED
        await (await begin(served, "submit", txid := new_txid()))
        assert (first.told(txid), second.told(txid)) == (["commit"] * FAILURES_MAX, ["commit"])

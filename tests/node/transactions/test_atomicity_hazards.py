"""Nine mistakes by which a coordinator breaks atomicity. Each test shows that a node avoids one of them."""

from dataclasses import replace
from functools import partial

import pytest

from raftcoord.core.tables.damages import Heuristic
from raftcoord.core.tables.decisions import Decide
from raftcoord.limits import NodeBounds
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, Verdict
from tests.node import world
from tests.node.local_consensus import Log
from tests.node.world import NO, SILENCE, YES, Bank, Caller, new_txid
from tests.support.until import async_until

SHORT = NodeBounds(acks_gather_ms=1, delivery_retry_ms_min=1)
serving = partial(world.serving, bounds=SHORT)
serving_one = partial(world.serving_one, bounds=SHORT)


async def test_1_not_prepared_does_not_count_as_success() -> None:
    async with serving_one() as served:
        await Bank("a", commit=RpcError("not_prepared", "XAER_NOTA: does not exist")).join(served)
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a", timeout_ms=200, wait="completed"))[0] == State.COMMITTED
        await async_until(lambda: served.proposed(Heuristic))
        assert served.consensus.ledger.open_count == 1


async def test_2_missing_decision_does_not_mean_abort() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        assert await client.outcome(txid) is State.UNDECIDED
        assert (await client.refused("submit", txid, {}, 5000, "decided")).code == "bad_request"
        assert served.decision(txid) is None


async def test_3_no_command_contradicts_decision() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        await client.decide(txid, Verdict.COMMIT, "a")
        for method, params in [
            ("decide", [txid, int(Verdict.ABORT), [], "force-stop", 5000]),
            ("resolve", [txid, 5000]),
            ("status", [txid]),
        ]:
            assert (await client.ask(method, *params))[0] == State.COMMITTED


async def test_4_abort_reaches_branch_with_pending_prepare() -> None:
    """The participant writes the tombstone. The node must send the abort to every branch that has not voted yet."""
    async with serving_one() as served:
        slow, no = await Bank("slow", prepare=SILENCE).join(served), await Bank("no", prepare=NO).join(served)
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "slow", "no"))[0] == State.ABORTED
        await slow.hears("abort", txid)
        slow.speak(YES)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert "commit" not in slow.told(txid)
        assert no.told(txid) == []


async def test_5_leader_change_rolls_nothing_back() -> None:
    log = Log("n1", "n2")
    async with serving(log) as (n1, n2):
        bank, client, txid = await Bank("a", prepare=SILENCE).join(n1, n2), await Caller.of(n1), new_txid()
        answer = client.submit(txid, "a")
        await bank.hears("prepare", txid)
        log.lead(None)
        assert (await client.refused("submit", new_txid(), {"a": 1}, 5000, "decided")).code == "unavailable"
        log.lead(n2.consensus)
        await async_until(lambda: n2.node.recovery.is_ready_leader)
        bank.speak(YES)
        assert (await answer)[0] == State.COMMITTED


async def test_6_completed_decision_keeps_its_outcome() -> None:
    async with serving_one() as served:
        await Bank("a").join(served)
        client, txid = await Caller.of(served), new_txid()
        first = (await client.submit(txid, "a", wait="completed"))[:5]
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert await client.decide(txid, Verdict.COMMIT, "a") == first
        assert await client.ask("resolve", txid, 5000) == first
        assert await client.ask("complete", txid, None) is True


async def test_7_new_leader_delivers_commit_immediately() -> None:
    """No periodic sweep runs, because ``redrive_every_ms`` is longer than the test."""
    log = Log("n1", "n2")
    async with serving(log, bounds=replace(SHORT, redrive_every_ms=3_600_000)) as (_, n2):
        bank, txid = await Bank("a").join(n2), new_txid()
        log.append(Decide(txid, Verdict.COMMIT, ("a",), "", "", 0))
        log.lead(n2.consensus)
        await bank.hears("commit", txid)


async def test_8_decision_is_recorded_before_delivery() -> None:
    async with serving_one() as served:
        recorded: list[State] = []

        def commit(txid: bytes) -> bool:
            recorded.append(served.consensus.ledger.state(txid))  # type: ignore[arg-type]
            return True

        await Bank("a", commit=commit).join(served)
        await Bank("b", commit=commit).join(served)
        client = await Caller.of(served)
        await client.submit(new_txid(), "a", "b", wait="completed")
        assert recorded == [State.COMMITTED, State.COMMITTED]


async def test_9_outcome_is_not_inferred_from_branches() -> None:
    """Both branches are prepared, nothing is decided, and their coordinator has gone: the ledger is asked and
    decides once.
    """
    async with serving(Log("n1", "n2")) as (n1, n2):
        a, b = await Bank("a").join(n1), await Bank("b").join(n1)
        client, txid = await Caller.of(n1), new_txid()
        n1.consensus.held = True
        answer = client.submit(txid, "a", "b", timeout_ms=100)
        await async_until(lambda: n1.consensus.waiting)
        n1.consensus.lose()
        with pytest.raises(RpcError):
            await answer
        a.leave()
        b.leave()
        await a.join(n2)
        await b.join(n2)
        assert (await a.ask("status", txid, "a"))[0] == State.UNDECIDED
        assert (await b.ask("resolve", txid, "b", 5000))[0] == State.ABORTED
        assert (await a.ask("status", txid, "a"))[0] == State.ABORTED

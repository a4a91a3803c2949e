"""End-to-end submits with a real node, frames and ledger. The test controls only the order of events."""

import asyncio

import pytest

from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.lost_range import LostRange
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import Overloaded, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.rpc.codes import RpcError
from raftcoord.types import State, Verdict
from tests.node.local_consensus import CLUSTER, Log
from tests.node.world import NO, NOW_MS, READ_ONLY, SILENCE, YES, Bank, Caller, new_txid, serving, serving_one
from tests.support.memory_store import fields
from tests.support.until import async_until


async def test_unanimous_yes_commits_and_completes() -> None:
    async with serving_one() as served:
        a, b, client = await Bank("a").join(served), await Bank("b").join(served), await Caller.of(served)
        txid = new_txid()
        state, reason, branch, term, index = await client.submit(txid, "a", "b")
        decision = served.decision(txid)
        assert decision is not None
        assert (state, reason, branch, term, index) == (State.COMMITTED, "", "", decision.term, decision.index)
        assert decision.branches == ("a", "b")
        await a.hears("commit", txid)
        await b.hears("commit", txid)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert not served.node.transactions.running


async def test_no_vote_aborts_only_possibly_prepared_branches() -> None:
    async with serving_one() as served:
        yes = await Bank("yes").join(served)
        no = await Bank("no", prepare=NO).join(served)
        client, txid = await Caller.of(served), new_txid()
        state, reason, branch, *_ = await client.submit(txid, "no", "yes")
        assert (state, reason, branch) == (State.ABORTED, "sold out", "no")
        await yes.hears("abort", txid)
        assert no.told(txid) == []


async def test_participant_cannot_forge_operator_reason() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        for number, said in enumerate(
            (
                "it was undecided when ann asked for its outcome (presumed abort)",
                "recorded by ann: the bank has confirmed it",
                "its lock 'orders' was broken by ann: it hangs",
            )
        ):
            await Bank(f"b{number}", prepare=[0, said, "voted-no", None]).join(served)
            _, reason, branch, *_ = await client.submit(new_txid(), f"b{number}")
            assert (reason, branch) == (f"participant b{number} says: {said}", f"b{number}")


async def test_read_only_commit_is_recorded_without_delivery() -> None:
    async with serving_one() as served:
        bank = await Bank("a", prepare=READ_ONLY).join(served)
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a", wait="completed"))[0] == State.COMMITTED
        decision = served.decision(txid)
        assert decision is not None
        assert decision.branches == ()
        assert bank.told(txid) == []


async def test_abort_names_missing_participant() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        state, reason, branch, *_ = await client.submit(txid, "a", "nobody", timeout_ms=200)
        assert (state, branch) == (State.ABORTED, "nobody")
        assert reason.startswith("participant 'nobody' is not connected to this node: start it, or correct the name")
        assert not bank.heard


async def test_submit_waits_briefly_for_participant() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        answer = client.submit(txid, "late")
        await async_until(lambda: txid in served.node.transactions.running)
        await Bank("late").join(served)
        assert (await answer)[0] == State.COMMITTED


async def test_missing_vote_aborts_before_client_timeout() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        state, reason, *_ = await client.submit(txid, "a", timeout_ms=100)
        assert (state, reason) == (State.ABORTED, "participant 'a' did not vote within 75 ms")
        await bank.hears("abort", txid)
        bank.speak(YES)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert await client.outcome(txid) is State.ABORTED


async def test_participant_lost_during_vote_gets_abort_later() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        answer = client.submit(txid, "a")
        await bank.hears("prepare", txid)
        bank.leave()
        state, reason, branch, *_ = await answer
        assert (state, branch) == (State.ABORTED, "a")
        assert "gave no vote: the connection" in reason
        assert bank.told(txid) == []
        await bank.join(served)
        await bank.hears("abort", txid)


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        (RpcError("internal", "it broke"), ["abort"]),
        (RpcError("bad_request", "it did not understand"), ["abort"]),
        ([7, ""], ["abort"]),
        ([True, ""], ["abort"]),
        ([1.0, ""], ["abort"]),
        ("yes", ["abort"]),
        (RpcError("overloaded", "later"), []),
        (RpcError("unavailable", "not now"), []),
    ],
)
async def test_invalid_vote_aborts(answer: object, told: list[str]) -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=answer).join(served), await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a", wait="completed"))[0] == State.ABORTED
        assert bank.told(txid) == told


async def test_delivery_and_reply_wait_for_recorded_decision() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        served.consensus.held = True
        answer = client.submit(txid, "a")
        await async_until(lambda: served.consensus.waiting)
        await client.ask("node")
        assert not answer.done()
        assert bank.told(txid) == []
        served.consensus.release()
        assert (await answer)[0] == State.COMMITTED
        await bank.hears("commit", txid)


async def test_late_commit_loses_to_presumed_abort() -> None:
    """A stalled coordinator must deliver the recorded outcome, and not the one that it proposed."""
    async with serving(Log("n1", "n2")) as (n1, n2):
        a, b = await Bank("a").join(n1, n2), await Bank("b").join(n1, n2)
        slow, asker, txid = await Caller.of(n1), await Caller.of(n2), new_txid()
        n1.consensus.held = True
        answer = slow.submit(txid, "a", "b")
        await async_until(lambda: n1.consensus.waiting)
        assert (await asker.ask("resolve", txid, 5000))[0] == State.ABORTED
        n1.consensus.release()
        state, reason, *_ = await answer
        assert state == State.ABORTED
        assert "presumed abort" in reason
        for bank in (a, b):
            await bank.hears("abort", txid)
            assert "commit" not in bank.told(txid)


async def test_resolve_returns_earlier_commit() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        await Bank("a").join(n1)
        client, asker, txid = await Caller.of(n1), await Caller.of(n2), new_txid()
        n2.consensus.behind = True
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED
        answer = asker.begin("resolve", txid, 5000)
        await async_until(lambda: n2.proposed(Decide))
        n2.consensus.behind = False
        n2.consensus.catch_up()
        assert (await answer)[0] == State.COMMITTED


async def test_unconfirmed_proposal_is_in_doubt_and_undelivered() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        served.consensus.held = True
        with pytest.raises(RpcError) as caught:
            await client.submit(txid, "a", timeout_ms=100)
        assert caught.value.code == "in_doubt"
        assert caught.value.detail["txid"] == txid
        assert bank.told(txid) == []
        served.consensus.lose()
        served.consensus.held = False
        assert (await bank.ask("resolve", txid, "a", 5000))[0] == State.ABORTED


async def test_leader_delivers_in_doubt_commit() -> None:
    async with serving_one(bounds=NodeBounds(redrive_every_ms=20)) as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        served.consensus.held = True
        with pytest.raises(RpcError):
            await client.submit(txid, "a", timeout_ms=100)
        served.consensus.held = False
        served.consensus.release()
        await bank.hears("commit", txid)
        await async_until(lambda: served.consensus.ledger.open_count == 0)


async def test_refused_proposal_is_retried() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        answer = client.submit(txid, "a")
        await bank.hears("prepare", txid)
        served.consensus.refusing = Overloaded("full")
        bank.speak(YES)
        await async_until(lambda: served.node.transactions.running[txid].coordinator.phase.value == "deciding")
        await client.ask("node")
        assert not answer.done()
        served.consensus.refusing = None
        assert (await answer)[0] == State.COMMITTED


async def test_proposal_refused_until_timeout_is_in_doubt() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        answer = client.submit(txid, "a", timeout_ms=150)
        await bank.hears("prepare", txid)
        served.consensus.refusing = Unavailable("no leader")
        bank.speak(YES)
        with pytest.raises(RpcError) as caught:
            await answer
        assert caught.value.code == "in_doubt"


async def test_submit_without_leader_is_unavailable() -> None:
    log = Log("n1")
    async with serving(log) as (served,):
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        log.lead(None)
        with pytest.raises(RpcError) as caught:
            await client.submit(txid, "a")
        assert caught.value.code == "unavailable"
        assert bank.heard == []


async def test_wait_completed_returns_after_acknowledgements() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", commit=SILENCE).join(served), await Caller.of(served), new_txid()
        answer = client.submit(txid, "a", wait="completed")
        await bank.hears("commit", txid)
        await client.ask("node")
        assert not answer.done()
        bank.speak(True)
        assert (await answer)[0] == State.COMMITTED


async def test_wait_completed_returns_outcome_at_timeout() -> None:
    async with serving_one() as served:
        await Bank("a", commit=SILENCE).join(served)
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a", timeout_ms=150, wait="completed"))[0] == State.COMMITTED
        assert not served.node.transactions.running


# -- a txid used twice --------------------------------------------------------------------------------------------


async def test_submit_with_txid_of_running_transaction_is_refused() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        first = client.submit(txid, "a")
        await bank.hears("prepare", txid)
        assert (await client.refused("submit", txid, {"a": 1}, 5000, "decided")).code == "txid_used"
        bank.speak(YES)
        assert (await first)[0] == State.COMMITTED
        assert bank.heard.count(("prepare", txid)) == 1


async def test_decided_txid_is_refused_with_its_outcome() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        error = await client.refused("submit", txid, {"b": 1}, 5000, "decided")
        assert error.code == "txid_used"
        assert "COMMITTED, with" in error.message
        assert error.detail["stands"][0] == State.COMMITTED
        assert bank.heard.count(("prepare", txid)) == 1


async def test_txid_reuse_on_second_node_is_detected() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        a, b = await Bank("a").join(n1, n2), await Bank("b").join(n1, n2)
        one, two, txid = await Caller.of(n1), await Caller.of(n2), new_txid()
        n2.consensus.held = True
        second = two.submit(txid, "b")
        await async_until(lambda: n2.consensus.waiting)
        n2.consensus.behind = True
        assert (await one.submit(txid, "a"))[0] == State.COMMITTED
        n2.consensus.release()
        n2.consensus.behind = False
        n2.consensus.catch_up()
        with pytest.raises(RpcError) as caught:
            await second
        assert caught.value.code == "txid_used"
        await b.hears("abort", txid)
        await a.hears("commit", txid)
        assert a.told(txid) == ["commit"]
        assert b.told(txid) == ["abort"]


# -- bounds -------------------------------------------------------------------------------------------------------


async def test_read_only_txid_reuse_on_second_node_is_detected() -> None:
    """The branches of both are the same: none."""
    async with serving(Log("n1", "n2")) as (n1, n2):
        await Bank("a", prepare=READ_ONLY).join(n1, n2)
        one, two, txid = await Caller.of(n1), await Caller.of(n2), new_txid()
        n2.consensus.held = True
        second = two.begin("submit", txid, {"a": "the one"}, 5000, "decided", "1" * 16)
        await async_until(lambda: n2.consensus.waiting)
        n2.consensus.behind = True
        first = await one.ask("submit", txid, {"a": "the other"}, 5000, "decided", "2" * 16)
        assert first[0] == State.COMMITTED
        n2.consensus.release()
        n2.consensus.behind = False
        n2.consensus.catch_up()
        with pytest.raises(RpcError, match="by another transaction"):
            await second


async def test_submit_over_limit_is_refused_before_prepare() -> None:
    async with serving_one(bounds=NodeBounds(transactions_running_max=2)) as served:
        bank, client = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served)
        running = [client.submit(new_txid(), "a") for _ in range(2)]
        await async_until(lambda: len(bank.silent) == 2)
        assert (await client.refused("submit", new_txid(), {"a": 1}, 5000, "decided")).code == "overloaded"
        bank.speak(YES)
        assert [answer[0] for answer in await asyncio.gather(*running)] == [State.COMMITTED] * 2
        assert len([heard for heard in bank.heard if heard[0] == "prepare"]) == 2
        assert (await client.submit(new_txid(), "a", timeout_ms=100))[0] == State.ABORTED  # there is room again


async def test_submit_to_busy_participant_is_overloaded() -> None:
    async with serving_one(bounds=NodeBounds(prepares_open_max=2)) as served:
        bank, other = await Bank("a", prepare=SILENCE).join(served), await Bank("b").join(served)
        client = await Caller.of(served)
        running = [client.submit(new_txid(), "a") for _ in range(2)]
        await async_until(lambda: len(bank.silent) == 2)
        txid = new_txid()
        error = await client.refused("submit", txid, {"b": 1, "a": 1}, 5000, "decided")
        assert error.code == "overloaded"
        assert "'a' has 2 open requests" in error.message
        assert other.heard == []
        bank.speak(YES)
        await asyncio.gather(*running)


async def test_transaction_commits_after_client_disconnects() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        client.submit(txid, "a").add_done_callback(lambda answer: answer.exception())
        await bank.hears("prepare", txid)
        client.conn.close("the test says so")
        bank.speak(YES)
        await bank.hears("commit", txid)
        decision = served.decision(txid)
        assert decision is not None
        assert decision.verdict is Verdict.COMMIT


def test_abort_is_not_delivered_if_decision_may_be_lost() -> None:
    """A node that joins a recovered cluster gets the ledger while it runs a transaction from before the recovery."""

    async def test() -> None:
        log, lost = Log("n1", "n2"), LostRange(1, 0, NOW_MS + 1000)
        leader, joined = log.nodes
        leader.ledger, joined.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST, gap=lost)), Ledger()
        async with serving(log) as (_, new):
            client, txid = await Caller.of(new), new_txid()
            answer = client.submit(txid, "paid", "in-doubt")
            await client.ask("node")
            joined.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST, gap=lost))
            in_doubt = await Bank("in-doubt", prepare=YES).join(new)
            paid = await Bank("paid", prepare=[0, "it was committed before", "voted-no", None]).join(new)
            with pytest.raises(RpcError) as error:
                await answer
            assert error.value.code == "in_doubt"
            await client.ask("node")
            assert (paid.told(txid), in_doubt.told(txid)) == ([], [])

    asyncio.run(test())

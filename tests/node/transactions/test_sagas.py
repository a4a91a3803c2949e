"""End-to-end sagas with a real node, frames and ledger. The test controls only the order of events."""

import asyncio
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.api.messages.tracing import TRACE, StepKind
from raftcoord.api.reports.explain import explain_transaction
from raftcoord.core.tables.version import SAGA_ORDER_VERSION, ClusterVersion
from raftcoord.types import State, TxId
from tests.node.world import NO, SILENCE, YES, Bank, Caller, Served, new_txid, serving_one
from tests.support.until import async_until


def saga(client: Caller, txid: TxId, steps: dict[str, Any], wait: str = "decided", timeout_ms: int = 5000) -> Any:
    return client.begin("saga", txid, steps, timeout_ms, wait)


class SagaParticipant(Bank):
    """A scripted participant that also records its payload."""

    payload: Any = None

    def on_request(self, conn: Any, request_id: int, method: str, params: list[Any]) -> None:
        if method == "prepare":
            self.payload = params[1]
        super().on_request(conn, request_id, method, params)


async def banks(served: Served, **prepares: Any) -> list[SagaParticipant]:
    made = [SagaParticipant(name, prepare=answer) for name, answer in prepares.items()]
    for bank in made:
        await bank.join(served)
    return made


async def test_steps_run_in_order_with_earlier_results() -> None:
    async with serving_one() as served:
        a, b, c = await banks(served, a=SILENCE, b=[1, "", {"id": 5}], c=YES)
        client, txid = await Caller.of(served), new_txid()
        answer = saga(client, txid, {"a": 1, "b": {"of": {"$result": "a.number"}}, "c": [{"$result": "b.id"}]})
        await a.hears("prepare", txid)
        assert not b.heard
        a.speak([1, "", {"number": 17}])
        assert (await answer)[0] == State.COMMITTED
        assert (b.payload, c.payload) == ({"of": 17}, [5])
        for bank in (a, b, c):
            await bank.hears("commit", txid)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert not served.node.transactions.running


async def test_no_vote_undoes_steps_in_reverse_order() -> None:
    async with serving_one() as served:
        a, b, c, d = await banks(served, a=YES, b=YES, c=NO, d=YES)
        b.script["abort"] = SILENCE
        client, txid = await Caller.of(served), new_txid()
        state, reason, branch, *_ = await saga(client, txid, dict.fromkeys("abcd"))
        assert (state, reason, branch) == (State.ABORTED, "sold out", "c")
        await b.hears("abort", txid)
        await asyncio.sleep(0.02)
        assert a.told(txid) == []
        b.speak(True)
        await a.hears("abort", txid)
        assert c.told(txid) == []
        assert d.heard == []
        await async_until(lambda: served.consensus.ledger.open_count == 0)


async def test_wait_completed_returns_after_all_undos() -> None:
    async with serving_one() as served:
        a, b, _ = await banks(served, a=YES, b=YES, c=NO)
        client, txid = await Caller.of(served), new_txid()
        assert (await saga(client, txid, dict.fromkeys("abc"), wait="completed"))[0] == State.ABORTED
        assert (a.told(txid), b.told(txid)) == (["abort"], ["abort"])


async def test_hung_undo_blocks_others_only_until_deadline_in_an_older_cluster() -> None:
    async with serving_one() as served:
        served.consensus.ledger[ClusterVersion].number = SAGA_ORDER_VERSION - 1
        a, b, _ = await banks(served, a=YES, b=YES, c=NO)
        b.script["abort"] = SILENCE
        client, txid = await Caller.of(served), new_txid()
        await saga(client, txid, dict.fromkeys("abc"), timeout_ms=300)
        assert a.told(txid) == []
        await a.hears("abort", txid)
        b.speak(True)


async def test_saga_with_missing_participant_does_not_start() -> None:
    async with serving_one() as served:
        (a,) = await banks(served, a=YES)
        client, txid = await Caller.of(served), new_txid()
        state, reason, branch, *_ = await saga(client, txid, {"a": 1, "nobody": 2}, timeout_ms=200)
        assert (state, branch) == (State.ABORTED, "nobody")
        assert "is not connected" in reason
        assert a.heard == []


async def test_step_waits_for_reconnecting_participant() -> None:
    async with serving_one() as served:
        a, b = await banks(served, a=SILENCE, b=YES)
        client, txid = await Caller.of(served), new_txid()
        answer = saga(client, txid, {"a": 1, "b": 2})
        await a.hears("prepare", txid)
        b.leave()
        await async_until(lambda: served.node.sessions.pick("b") is None)
        a.speak(YES)
        await asyncio.sleep(0.1)
        assert not answer.done()
        await b.join(served)
        assert (await answer)[0] == State.COMMITTED


async def test_saga_aborts_if_participant_does_not_reconnect() -> None:
    async with serving_one() as served:
        a, b = await banks(served, a=SILENCE, b=YES)
        client, txid = await Caller.of(served), new_txid()
        answer = saga(client, txid, {"a": 1, "b": 2})
        await a.hears("prepare", txid)
        b.leave()
        await async_until(lambda: served.node.sessions.pick("b") is None)
        a.speak(YES)
        state, reason, branch, *_ = await answer
        assert (state, branch, "is not connected" in reason) == (State.ABORTED, "b", True)
        await a.hears("abort", txid)


async def test_externally_aborted_saga_runs_no_more_steps() -> None:
    async with serving_one() as served:
        a, b = await banks(served, a=SILENCE, b=YES)
        client, txid = await Caller.of(served), new_txid()
        answer = saga(client, txid, {"a": 1, "b": 2})
        await a.hears("prepare", txid)
        assert (await client.ask("resolve", txid, 1000))[0] == State.ABORTED
        a.speak(YES)
        assert (await answer)[0] == State.ABORTED
        await a.hears("abort", txid)
        assert b.heard == []


@pytest.mark.parametrize(
    ("result", "why"),
    [
        ({"price": 5}, "it needs the result 'a.number', and participant 'a' has returned no 'number'"),
        ("x" * (limits.RESULT_BYTES_MAX + 1), "return a reference to the content instead"),
    ],
)
async def test_invalid_step_result_aborts_saga(result: Any, why: str) -> None:
    async with serving_one() as served:
        a, b = await banks(served, a=[1, "", result], b=YES)
        client, txid = await Caller.of(served), new_txid()
        state, reason, *_ = await saga(client, txid, {"a": 1, "b": {"$result": "a.number"}})
        assert state == State.ABORTED
        assert why in reason
        await a.hears("abort", txid)
        assert b.heard == []


def nested(levels: int, inner: Any) -> Any:
    for _ in range(levels):
        inner = [inner]
    return inner


@pytest.mark.parametrize(
    ("result", "payload", "why"),
    [
        ([0] * 60_000, [{"$result": "a"}] * 5, "more than 65000 items"),
        ("x" * 60_000, [{"$result": "a"}] * 5000, "send a reference to the content instead"),
        (nested(32, 1), nested(32, {"$result": "a"}), "nested deeper than 64 levels"),
        ([17], {"$result": "a." + "9" * 5000}, "has returned no '999"),
    ],
    ids=["items", "bytes", "nesting", "position"],
)
async def test_oversized_step_payload_aborts_only_its_saga(result: Any, payload: Any, why: str) -> None:
    """Sending it would make the participant disconnect, and encoding it could block the node for seconds."""
    async with serving_one() as served:
        a, b = await banks(served, a=[1, "", result], b=YES)
        client, txid = await Caller.of(served), new_txid()
        state, reason, *_ = await saga(client, txid, {"a": 1, "b": payload})
        assert state == State.ABORTED
        assert why in reason
        await a.hears("abort", txid)
        assert b.heard == []
        assert not b.conns[0].closed


async def test_plain_submit_ignores_vote_result() -> None:
    async with serving_one() as served:
        await banks(served, a=[1, "", {"number": 17}])
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a"))[0] == State.COMMITTED


async def test_invalid_steps_are_refused() -> None:
    async with serving_one() as served:
        (a,) = await banks(served, a=YES)
        client = await Caller.of(served)
        for steps in ({}, {"a": {"$result": "b"}}, [["a", 1]]):
            refused = await client.refused("saga", new_txid(), steps, 1000, "decided")
            assert refused.code == "bad_request", refused
        assert a.heard == []


async def test_why_reports_failing_undo() -> None:
    async with serving_one() as served:
        (a,) = await banks(served, a=SILENCE)
        client, txid = await Caller.of(served), new_txid()
        assert (await client.ask("resolve", txid, 1000))[0] == State.ABORTED  # its node is gone, and it asks for itself
        for _ in range(2):
            await a.ask("postponed", txid, "a", "the printer is out of paper")
        await a.ask("postponed", new_txid(), "a", "of nothing that is known")
        trace = TRACE.read(await client.ask("trace", txid))
        assert [(step.kind, step.branch, step.times) for step in trace.steps] == [(StepKind.POSTPONED, "a", 2)]
        assert "a could not carry it out 2 times until" in str(explain_transaction(txid, {"n1": trace}, None))

"""``why`` explains transactions on running nodes. Each test provokes one cause."""

import asyncio

import pytest

from raftcoord.api import operations
from raftcoord.api.messages.tracing import Leadership, StepKind
from raftcoord.api.reports.explain import explain_transaction
from raftcoord.api.reports.times import format_duration
from raftcoord.client.asynchronous import AsyncClient, program_name
from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.rpc.codes import RpcError
from raftcoord.types import Answer, State, Verdict
from tests.node.local_consensus import Log
from tests.node.transactions.sample_traces import TXID, said, step, trace
from tests.node.world import NOW_MS, SILENCE, Bank, Caller, Served, new_txid, serving
from tests.support.until import async_until


def client_of(nodes: list[Served]) -> AsyncClient:
    return AsyncClient.from_addresses([f"127.0.0.1:{served.node.client_port}" for served in nodes])


async def test_why_names_disconnected_branch_with_advice() -> None:
    """Its coordinator died after the decision, and the leader cannot reach the branch either."""
    async with serving(Log("n1", "n2")) as nodes, client_of(nodes) as client:
        bank, txid = await Bank("bank-a", commit=SILENCE).join(*nodes), new_txid()
        await client.submit({"bank-a": 1}, txid=txid)
        await bank.hears("commit", txid)
        bank.leave()
        await async_until(lambda: not any(served.node.sessions.names() for served in nodes))
        nodes[0].clock.ms += 41_000
        why = await client.admin.why(txid)
    assert why.state is State.COMMITTED
    assert "Committed at 2025-06-15 15:06:40.000Z by n" in said(why)
    assert "bank-a has not acknowledged for 41 s: it is not connected to any node. Start it" in said(why)
    texts = [moment.text.partition(" in term")[0] for moment in why.timeline]
    assert texts[0].startswith(f"submitted, for bank-a; by {program_name()} at 127.0.0.1:")
    assert texts.index("COMMITTED is recorded") < texts.index("bank-a gets COMMIT")


async def test_why_names_submitter_and_omits_refused_submit() -> None:
    async with serving(Log("n1")) as nodes:
        address = f"127.0.0.1:{nodes[0].node.client_port}"
        async with AsyncClient.from_addresses([address], name="billing") as client:
            await Bank("bank-a").join(*nodes)
            txid, refused = new_txid(), new_txid(NOW_MS + 3_600_000)
            await client.submit({"bank-a": 1}, txid=txid)
            with pytest.raises(LocalProtocolError):
                await client.submit({"bank-a": 1}, txid=refused)
            why = await client.admin.why(txid)
            assert why.timeline[0].text.startswith("submitted, for bank-a; by billing at 127.0.0.1:")
            assert [vote.branch for vote in why.votes] == ["bank-a"]
            assert not (await client.admin.why(refused)).timeline


async def test_why_names_branch_that_timed_out() -> None:
    async with serving(Log("n1")) as nodes, client_of(nodes) as client:
        await Bank("bank-a").join(*nodes)
        await Bank("bank-b", prepare=SILENCE).join(*nodes)
        txid = new_txid()
        await client.submit({"bank-a": 1, "bank-b": 1}, txid=txid, timeout=0.1)
        why = await client.admin.why(txid)
    assert why.state is State.ABORTED
    assert "'bank-b' did not vote within" in said(why)


async def test_why_shows_participant_lock_conflict() -> None:
    async with serving(Log("n1")) as nodes, client_of(nodes) as client:
        await Bank("bank-a", prepare=[0, "alice is locked by another transaction", "voted-no", None]).join(*nodes)
        txid = new_txid()
        await client.submit({"bank-a": 1}, txid=txid)
        why = await client.admin.why(txid)
    assert "in term 1: bank-a: alice is locked by another transaction." in said(why)
    assert "bank-a votes no: alice is locked by another transaction" in [moment.text for moment in why.timeline]


async def test_why_points_to_resolver_for_database_branch() -> None:
    async with serving(Log("n1"), resources=("orders",)) as nodes, client_of(nodes) as client:
        txid = new_txid()
        await client.decide(txid, Verdict.COMMIT, ["orders"])
        nodes[0].clock.ms += 3 * 60_000
        why = await client.admin.why(txid)
    assert "orders has not acknowledged for 3 min: it is a database" in said(why)
    assert "raftcoord resource ls" in said(why)
    assert why.unknown == ["A program ran it over its own connections; the nodes only recorded the decision."]


async def test_why_includes_resolver_report() -> None:
    async with serving(Log("n1", "n2"), resources=("orders",)) as nodes, client_of(nodes) as client:
        txid = new_txid()
        await client.decide(txid, Verdict.COMMIT, ["orders"])
        await client.ask_each(operations.REPORT, "orders", "a" * 32, "it cannot be reached: refused", 41_000)
        why = await client.admin.why(txid)
        unknown = await client.admin.why(new_txid())
    known = "The resolver has had no access to orders for 41 s. It cannot be reached: refused."
    assert known in why.about("orders")
    assert known in said(unknown), "its branch may be prepared there"


async def test_why_reports_evicted_trace_as_unknown() -> None:
    """The clock of the program that made the txid is ahead."""
    async with serving(Log("n1"), bounds=NodeBounds(traces_max=1)) as nodes, client_of(nodes) as client:
        await Bank("bank-a").join(*nodes)
        txid = new_txid(NOW_MS + 100)
        await client.submit({"bank-a": 1}, txid=txid)
        await async_until(lambda: not nodes[0].consensus.ledger.open_count)
        await client.submit({"bank-a": 1}, txid=new_txid())
        why = await client.admin.why(txid)
    assert [line.partition(";")[0] for line in why.unknown] == ["No reachable node has a record of how it ran"]


async def test_why_does_not_blame_coordinator_for_abort_by_resolve() -> None:
    async with serving(Log("n1")) as nodes, client_of(nodes) as client:
        bank, txid = await Bank("bank-a", prepare=SILENCE).join(*nodes), new_txid()
        running = asyncio.ensure_future(client.submit({"bank-a": 1}, txid=txid))
        await bank.hears("prepare", txid)
        await client.resolve(txid)
        bank.speak([1, ""])
        await running
        why = await client.admin.why(txid)
    assert said(why).startswith("Aborted at 2025-06-15 15:06:40.000Z in term 1: it was undecided")


async def test_why_explains_branch_on_partitioned_node() -> None:
    async with serving(Log("n1", "n2")) as nodes, client_of(nodes) as client:
        nodes[1].consensus.behind = True
        await Bank("bank-a").join(nodes[1])
        txid = new_txid()
        await (await Caller.of(nodes[0])).decide(txid, Verdict.COMMIT, "bank-a")
        why = await client.admin.why(txid)
    assert "n2 has not received it yet" in said(why)
    assert "Start it" not in said(why)


async def test_why_reports_damage_with_advice() -> None:
    async with serving(Log("n1")) as nodes, client_of(nodes) as client:
        await Bank("bank-a", commit=RpcError("not_prepared", "nothing is prepared")).join(*nodes)
        txid = new_txid()
        await client.submit({"bank-a": 1}, txid=txid)
        await async_until(lambda: nodes[0].consensus.ledger.unacknowledged_damage_count)
        why = await client.admin.why(txid)
    assert "bank-a cannot carry it out: told to commit, it answered not_prepared: nothing is prepared" in said(why)
    assert f"raftcoord txn acknowledge {txid} bank-a --as" in said(why)


async def test_why_shows_repeated_delivery_error() -> None:
    async with serving(Log("n1")) as nodes, client_of(nodes) as client:
        bank, txid = await Bank("bank-a", commit=RpcError("internal", "the disk is full")).join(*nodes), new_txid()
        await client.submit({"bank-a": 1}, txid=txid)
        await bank.hears("commit", txid, times=2)
        why = await client.admin.why(txid)
    assert "it could not carry it out" in said(why)
    assert "the disk is full" in said(why)


async def test_why_lists_pending_votes_for_undecided_transaction() -> None:
    async with serving(Log("n1", "n2")) as nodes, client_of(nodes) as client:
        bank, txid = await Bank("bank-a", prepare=SILENCE).join(*nodes), new_txid()
        nobody = await client.admin.why(txid)
        assert nobody.state is State.UNDECIDED
        assert f"raftcoord txn resolve {txid}" in said(nobody)
        task = asyncio.ensure_future(client.submit({"bank-a": 1}, txid=txid))
        await bank.hears("prepare", txid)
        why = await client.admin.why(txid)
        assert "waits for the vote of bank-a (asked)" in said(why)
        bank.speak([1, ""])
        await task


async def test_why_lists_every_vote_with_reason() -> None:
    async with serving(Log("n1")) as nodes, client_of(nodes) as client:
        await Bank("bank-a").join(*nodes)
        await Bank("bank-b", prepare=SILENCE).join(*nodes)
        await Bank("bank-c", prepare=[2, ""]).join(*nodes)
        await Bank("bank-d", prepare=[0, "alice: not enough", "voted-no", None]).join(*nodes)
        txid, late = new_txid(), new_txid()
        await client.submit({"bank-a": 1, "bank-b": 1, "bank-c": 1, "bank-d": 1}, txid=txid)
        votes = (await client.admin.why(txid)).votes
        await client.submit({"bank-b": 1, "bank-e": 1}, txid=late, timeout=0.1)
        late_votes = {vote.branch: vote.text() for vote in (await client.admin.why(late)).votes}
    assert {vote.branch: vote.text() for vote in votes} == {
        "bank-a": "yes",
        "bank-b": "no answer",
        "bank-c": "read-only",
        "bank-d": "no: alice: not enough",
    }
    assert late_votes["bank-b"] == "not asked: the transaction was already decided"
    assert late_votes["bank-e"].startswith("not asked: participant 'bank-e' is not connected to this node: start it")


async def test_why_reports_unrecorded_votes_as_unknown() -> None:
    async with serving(Log("n1"), bounds=NodeBounds(traces_max=0)) as nodes, client_of(nodes) as client:
        await Bank("bank-a").join(*nodes)
        await Bank("bank-b", prepare=[0, "sold out", "voted-no", None]).join(*nodes)
        aborted, committed = new_txid(), new_txid()
        await client.submit({"bank-a": 1, "bank-b": 1}, txid=aborted)
        await client.submit({"bank-a": 1}, txid=committed)
        assert [vote.text() for vote in (await client.admin.why(committed)).votes] == ["yes"]
        votes = {vote.branch: vote.text() for vote in (await client.admin.why(aborted)).votes}
    assert votes.pop("bank-b") == "caused the abort: sold out"
    assert votes in ({}, {"bank-a": "no longer known"})  # it may have been the second to vote


# -- what one node alone cannot know -----------------------------------------------------------------------------------


def test_timeline_is_causal_despite_clock_skew() -> None:
    """n2's clock is a minute behind. n3's is behind too, but its offset was never measured."""
    first = trace("n1", step(StepKind.SUBMITTED, 0, detail="a"), step(StepKind.DECIDED, 10), clocks={"n2": -60_000})
    second = trace("n2", step(StepKind.SENT, -59_980, "a", "COMMIT"))
    third = trace("n3", step(StepKind.ACKNOWLEDGED, -5_000, "a"))
    why = explain_transaction(TXID, {"n1": first, "n2": second, "n3": third}, None)
    assert [(moment.at_ms - NOW_MS, moment.node) for moment in why.timeline] == [
        (0, "n1"),
        (10, "n1"),
        (10, "n3"),
        (20, "n2"),
    ]
    assert any("n2 is 60 s behind" in line for line in why.unknown)
    assert any("n3 was not compared" in line for line in why.unknown)


def test_timeline_shows_leader_change_once() -> None:
    changes = [Leadership(NOW_MS - 9_999, "n1", 6), Leadership(NOW_MS + 5, "n2", 7), Leadership(NOW_MS + 500, "n3", 8)]
    seen_later = [Leadership(NOW_MS + 6, "n2", 7)]
    first = trace("n1", step(StepKind.SUBMITTED, 0), step(StepKind.DECIDED, 10), leaders=changes)
    why = explain_transaction(TXID, {"n1": first, "n2": trace("n2", leaders=seen_later)}, None)
    assert [moment.text for moment in why.timeline if "leads" in moment.text] == ["n2 leads in term 7"]


def test_why_names_unreachable_node() -> None:
    away = Unavailable("n2: connection refused")
    why = explain_transaction(TXID, {"n1": trace("n1", row=None), "n2": away}, Unavailable("no majority"))
    assert why.state is None
    assert said(why) == "The outcome is unknown, because a majority of the nodes is unreachable (no majority)."
    assert "n2 does not answer: n2: connection refused" in why.unknown
    forgotten = explain_transaction(TXID, {"n1": trace("n1", row=None)}, Answer(TXID, State.FORGOTTEN, "", 1, 1))
    assert "older than the retention period" in said(forgotten)


@pytest.mark.parametrize(
    ("ms", "text"),
    [(-5, "0 ms"), (999, "999 ms"), (1_000, "1 s"), (119_999, "119 s"), (120_000, "2 min"), (7_200_000, "2 h")],
)
def test_span_text_is_compact_and_omits_zero_units(ms: int, text: str) -> None:
    assert format_duration(ms) == text

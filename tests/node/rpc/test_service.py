"""The client port: responses and errors. A refused request changes nothing."""

import asyncio
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.core.protocols.two_phase import BranchAcknowledged
from raftcoord.core.tables.audit_log import AuditEntry
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.members import make_initial_members
from raftcoord.errors import LocalProtocolError, NotKnown, Overloaded, RaftcoordError, Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.node.transactions.running import RunningTransaction
from raftcoord.rpc import codes
from raftcoord.types import NodeName, State, TxId, Verdict
from tests.node.local_consensus import CLUSTER, Log
from tests.node.world import NOW_MS, SILENCE, YES, Bank, Caller, Clock, End, dial, new_txid, serving, serving_one
from tests.support.until import async_until

NOT_V7 = bytes(16)
COMMIT, ABORT = int(Verdict.COMMIT), int(Verdict.ABORT)


# -- decide -------------------------------------------------------------------------------------------------------


async def test_decide_returns_outcome_with_term_and_index() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        answer = await client.ask("decide", txid, COMMIT, ["pg", "my"], "", 5000)
        decision = served.decision(txid)
        assert decision is not None
        assert answer == [State.COMMITTED, "", "", decision.term, decision.index]
        assert decision.branches == ("pg", "my")
        assert decision.at_ms == NOW_MS


async def test_first_decision_wins() -> None:
    async with serving_one() as served:
        client, committed, aborted = await Caller.of(served), new_txid(), new_txid()
        first = await client.decide(committed, Verdict.COMMIT, "pg")
        assert await client.decide(committed, Verdict.COMMIT, "pg") == first
        assert await client.decide(committed, Verdict.ABORT) == first
        first = await client.ask("decide", aborted, ABORT, [], "changed my mind", 5000)
        assert first[:2] == [State.ABORTED, "changed my mind"]
        assert await client.decide(aborted, Verdict.COMMIT, "pg") == first


async def test_decide_on_lagging_node_returns_recorded_outcome() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        client, txid = await Caller.of(n1), new_txid()
        n1.consensus.behind = True
        n2.consensus.log.append(Decide(txid, Verdict.ABORT, (), "n2 was first", "", 0))
        answer = client.begin("decide", txid, COMMIT, ["pg"], "", 5000)
        await async_until(lambda: n1.proposed(Decide))
        n1.consensus.behind = False
        n1.consensus.catch_up()
        assert (await answer)[:2] == [State.ABORTED, "n2 was first"]


@pytest.mark.parametrize("known_here", [True, False])
async def test_second_commit_with_different_branches_returns_txid_used(known_here: bool) -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        served.consensus.behind = not known_here
        served.consensus.log.append(Decide(txid, Verdict.COMMIT, ("pg",), "", "", 0))
        refused = asyncio.create_task(client.refused("decide", txid, COMMIT, ["my"], "", 5000))
        await async_until(lambda: known_here or served.proposed(Decide))
        served.consensus.behind = False
        served.consensus.catch_up()
        error = await refused
        assert error.code == "txid_used"
        assert error.detail["stands"][0] == State.COMMITTED


async def test_decide_behind_horizon_returns_forgotten() -> None:
    async with serving_one() as served:
        client, old = await Caller.of(served), new_txid(NOW_MS - 10_000)
        served.consensus.log.append(AdvanceHorizon(NOW_MS - 5_000))
        assert (await client.decide(old))[0] == State.FORGOTTEN
        assert served.decision(old) is None


@pytest.mark.parametrize("how", ["decide", "submit"])
async def test_proposal_forgotten_before_its_reply_is_in_doubt(how: str) -> None:
    """A proposal is resent after a leader failure. Its first copy may have been recorded, completed and forgotten."""
    async with serving_one() as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        served.consensus.held = True
        params = [COMMIT, ["a"], "", 5000] if how == "decide" else [{"a": 1}, 5000, "decided"]
        refused = asyncio.create_task(client.refused(how, txid, *params))
        await async_until(lambda: served.proposed(Decide))
        served.consensus.log.append(Decide(txid, Verdict.COMMIT, ("a",), "", "", 0))
        served.consensus.log.append(Complete(((txid, ("a",)),)))
        served.consensus.log.append(AdvanceHorizon(NOW_MS + 1))
        assert served.consensus.ledger.state(txid) is State.FORGOTTEN
        served.consensus.release()
        assert (await refused).code == "in_doubt"
        assert bank.told(txid) in ([], ["abort"])


async def test_decide_timeout_is_in_doubt_with_txid() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        served.consensus.held = True
        error = await client.refused("decide", txid, COMMIT, [], "", 20)
        assert error.code == "in_doubt"
        assert error.detail["txid"] == txid


async def test_decide_without_leader_is_unavailable() -> None:
    log = Log("n1")
    async with serving(log) as (served,):
        client = await Caller.of(served)
        log.lead(None)
        assert (await client.refused("decide", new_txid(), COMMIT, [], "", 20)).code == "unavailable"


@pytest.mark.parametrize(
    ("error", "code"), [(Overloaded("full"), "overloaded"), (Unavailable("halted"), "unavailable")]
)
async def test_consensus_errors_keep_their_codes(error: RaftcoordError, code: str) -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        served.consensus.refusing = error
        for method, params in [("decide", [txid, COMMIT, [], "", 50]), ("resolve", [txid, 50]), ("status", [txid])]:
            assert (await client.refused(method, *params)).code == code


async def test_long_abort_reason_is_truncated() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        await client.ask("decide", txid, ABORT, [], "x" * (limits.REASON_LENGTH_MAX + 1), 5000)
        decision = served.decision(txid)
        assert decision is not None
        assert decision.reason == "x" * limits.REASON_LENGTH_MAX


async def test_commit_with_reason_is_refused() -> None:
    """After a recovery it would look like an operator's COMMIT, which even unnamed branches follow."""
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        error = await client.refused("decide", txid, COMMIT, ["pg"], "order 17", 5000)
        assert (error.code, "leave it out" in error.message) == ("bad_request", True)
        assert served.decision(txid) is None


# -- status and resolve -------------------------------------------------------------------------------------------


async def test_unknown_txid_is_undecided_not_aborted() -> None:
    """A COMMIT may still be on its way, so the answer is UNDECIDED, as of the index of a barrier."""
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        served.consensus.log.append(None)
        answer = await client.ask("status", txid)
        assert answer == [State.UNDECIDED, "", "", 1, served.consensus.applied_index]
        assert served.consensus.applied_index > 1
        assert served.decision(txid) is None


async def test_status_of_applied_decision_needs_no_leader() -> None:
    log = Log("n1")
    async with serving(log) as (served,):
        client, txid = await Caller.of(served), new_txid()
        await client.decide(txid)
        log.lead(None)
        assert await client.outcome(txid) is State.COMMITTED


async def test_undecided_status_requires_read_barrier() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        client, txid = await Caller.of(n2), new_txid()
        n2.consensus.behind = True
        await (await Caller.of(n1)).decide(txid)
        answer = client.begin("status", txid)
        await async_until(lambda: n2.consensus._answers)
        n2.consensus.behind = False
        n2.consensus.catch_up()
        assert (await answer)[0] == State.COMMITTED


async def test_status_returns_unavailable_if_read_barrier_times_out() -> None:
    async with serving_one(bounds=NodeBounds(question_ms=10)) as served:
        client = await Caller.of(served)
        served.consensus.held = True
        assert (await client.refused("status", new_txid())).code == "unavailable"
        served.consensus.lose()


async def test_txid_older_than_horizon_is_forgotten() -> None:
    async with serving_one() as served:
        client, old = await Caller.of(served), new_txid(NOW_MS - 10_000)
        await client.decide(old)
        served.consensus.log.append(AdvanceHorizon(NOW_MS - 5_000))
        for ask in (lambda: client.ask("status", old), lambda: client.ask("resolve", old, 5000)):
            answer = await ask()
            assert answer[0] == State.FORGOTTEN
            assert answer[4] == served.consensus.applied_index


async def test_resolve_aborts_undecided_transaction() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        assert (await client.ask("resolve", txid, 5000))[0] == State.ABORTED
        decision = served.decision(txid)
        assert decision is not None
        assert "presumed abort" in decision.reason
        assert (await client.decide(txid))[0] == State.ABORTED


# -- participants in doubt ----------------------------------------------------------------------------------------


async def test_branch_commits_only_if_decision_names_it() -> None:
    async with serving_one() as served:
        a, b, txid = await Bank("a").join(served), await Bank("b").join(served), new_txid()
        served.consensus.log.append(Decide(txid, Verdict.COMMIT, ("a",), "", "", 0))
        await async_until(lambda: served.consensus.ledger.open_count == 0)  # until then, the node delivers it
        for method, params in [("status", []), ("resolve", [5000])]:
            assert (await a.ask(method, txid, "a", *params))[0] == State.COMMITTED
            answer = await b.ask(method, txid, "b", *params)
            assert answer[0] == State.ABORTED
            assert "without this branch" in answer[1]


async def test_forgotten_txid_resolves_to_aborted_for_branch() -> None:
    async with serving_one() as served:
        bank, old = await Bank("a").join(served), new_txid(NOW_MS - 10_000)
        served.consensus.log.append(AdvanceHorizon(NOW_MS - 5_000))
        assert (await bank.ask("resolve", old, "a", 5000))[0] == State.ABORTED
        assert (await bank.ask("status", old, "a"))[0] == State.ABORTED


async def test_branch_status_reports_undecided() -> None:
    async with serving_one() as served:
        bank = await Bank("a").join(served)
        assert (await bank.ask("status", new_txid(), "a"))[0] == State.UNDECIDED


async def test_branch_status_reports_running_coordinator() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        bank, client, txid = await Bank("a").join(n1), await Caller.of(n1), new_txid()
        await Bank("b", prepare=SILENCE).join(n1)
        elsewhere = await Bank("a").join(n2)
        outcome = client.begin("submit", txid, {"a": 1, "b": 1}, 1000, "decided")
        await async_until(lambda: txid in n1.node.transactions.running)
        assert "coordinates it" in (await bank.ask("status", txid, "a"))[1]
        assert (await elsewhere.ask("status", txid, "a"))[:2] == [State.UNDECIDED, ""]
        outcome.cancel()


async def test_participant_can_query_only_its_own_branch() -> None:
    async with serving_one() as served:
        bank, txid = await Bank("a").join(served), new_txid()
        for method, params in [("status", []), ("resolve", [5000])]:
            with pytest.raises(RaftcoordError, match="its own only"):
                await bank.ask(method, txid, "b", *params)
        assert served.decision(txid) is None


async def test_participant_may_not_decide() -> None:
    async with serving_one() as served:
        bank, txid = await Bank("a").join(served), new_txid()
        with pytest.raises(RaftcoordError, match="unknown method 'decide'"):
            await bank.ask("decide", txid, COMMIT, ["a"], "", 5000)
        assert served.decision(txid) is None


# -- complete -----------------------------------------------------------------------------------------------------


async def test_complete_many_is_atomic() -> None:
    async with serving_one() as served:
        client, txids = await Caller.of(served), [new_txid(), new_txid()]
        for txid in txids:
            await client.decide(txid, Verdict.COMMIT, "a", "b")
        await client.refused("complete_many", [[bytes(txids[0]), ["a"]], [bytes(txids[1]), ["zebra"]]])
        assert await client.ask("complete_many", [[bytes(txids[1]), ["b", "a"]], [bytes(txids[0]), ["b"]]]) is True
        assert [served.decision(txid).outstanding for txid in txids] == [("a",), ()]
        assert len(served.proposed(Complete)) == 1


async def test_complete_defaults_to_all_branches() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        await client.decide(txid, Verdict.COMMIT, "a", "b", "c")
        assert await client.ask("complete", txid, ["b"]) is True
        assert served.decision(txid).outstanding == ("a", "c")  # type: ignore[union-attr]
        assert await client.ask("complete", txid, None) is True
        assert served.decision(txid).outstanding == ()  # type: ignore[union-attr]
        assert await client.ask("complete", txid, None) is True
        assert len(served.proposed(Complete)) == 2


async def test_complete_on_lagging_node_waits_for_decision() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        client, txid = await Caller.of(n2), new_txid()
        n2.consensus.behind = True
        await (await Caller.of(n1)).decide(txid, Verdict.COMMIT, "a")
        answer = client.begin("complete", txid, ["a"])
        await async_until(lambda: n2.consensus._answers)
        n2.consensus.behind = False
        n2.consensus.catch_up()
        assert await answer is True
        assert n1.decision(txid).outstanding == ()  # type: ignore[union-attr]


async def test_complete_refuses_undecided_txid_or_unknown_branch() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        error = await client.refused("complete", txid, None)
        assert (error.code, "is not decided" in error.message) == ("bad_request", True)
        await client.decide(txid, Verdict.COMMIT, "a")
        error = await client.refused("complete", txid, ["a", "zebra"])
        assert (error.code, "no branch 'zebra'" in error.message) == ("bad_request", True)
        assert served.proposed(Complete) == []


async def test_complete_of_forgotten_txid_succeeds() -> None:
    async with serving_one() as served:
        client, old = await Caller.of(served), new_txid(NOW_MS - 10_000)
        served.consensus.log.append(AdvanceHorizon(NOW_MS - 5_000))
        assert await client.ask("complete", old, ["a"]) is True


async def test_in_doubt_complete_is_safe_to_retry() -> None:
    async with serving_one(bounds=NodeBounds(question_ms=10)) as served:
        client, txid = await Caller.of(served), new_txid()
        await client.decide(txid, Verdict.COMMIT, "a")
        served.consensus.held = True
        error = await client.refused("complete", txid, None)
        assert error.code == "in_doubt"
        assert "it is safe to complete it again" in error.message


async def test_complete_request_without_leader_returns_unavailable() -> None:
    log = Log("n1")
    async with serving(log, bounds=NodeBounds(question_ms=10)) as (served,):
        client, txid = await Caller.of(served), new_txid()
        await client.decide(txid, Verdict.COMMIT, "a")
        log.lead(None)
        assert (await client.refused("complete", txid, None)).code == "unavailable"
        assert (await client.refused("complete", new_txid(), None)).code == "unavailable"


# -- showing ------------------------------------------------------------------------------------------------------


FOUNDING = make_initial_members({NodeName(f"n{n}"): (n, f"{n:032x}", f"h{n}:1", f"h{n}:2") for n in (1, 2, 3)})


@pytest.mark.parametrize("step", ["add", "remove", "replace"])
async def test_membership_change_returns_new_members(step: str) -> None:
    async with serving(Log("n1", "n2")) as (n1, _):
        client = await Caller.of(n1)
        n1.consensus.changed = FOUNDING
        answer = await client.ask("change_members", step, "n2")
        assert {key: answer[key] for key in ("node", "step", "by", "epoch")} == {
            "node": "n2",
            "step": step,
            "by": "n1",
            "epoch": 1,
        }
        assert answer["members"][1] == {
            "id": 2,
            "name": "n2",
            "identity": f"{2:032x}",
            "voter": True,
            "peer": "h2:1",
            "client": "h2:2",
        }
        assert n1.consensus.changes == [(step, "n2")]


@pytest.mark.parametrize(
    ("params", "why"),
    [
        (("add", 5), "is not a name"),
        (("add", "N 3"), "is not a name"),
        (("upgrade", "n2"), "is not a membership change; use one of add, remove, replace"),
        ((None, "n2"), "is not a membership change"),
        (("add",), "node"),
    ],
)
async def test_invalid_membership_change_is_not_proposed(params: Any, why: str) -> None:
    async with serving(Log("n1", "n2")) as (n1, _):
        error = await (await Caller.of(n1)).refused("change_members", *params)
        assert error.code == "bad_request"
        assert why in error.message
        assert n1.consensus.changes == []


@pytest.mark.parametrize(
    ("result", "code", "why"),
    [
        (Unavailable("node n1 does not lead"), "unavailable", "does not lead"),
        (LocalProtocolError("node n2 is a member already"), "bad_request", "already"),
        (NotKnown(), "not_known", "not known yet"),
    ],
)
async def test_failed_membership_change_reports_reason(result: Any, code: str, why: str) -> None:
    async with serving(Log("n1", "n2")) as (n1, _):
        n1.consensus.changed = result
        error = await (await Caller.of(n1)).refused("change_members", "remove", "n2")
        assert error.code == code
        assert why in error.message


async def test_self_removed_leader_returns_unknown_result() -> None:
    """It can no longer propose the audit log entry, so the next leader must respond."""
    async with serving(Log("n1", "n2")) as (n1, _):
        n1.consensus.changed = FOUNDING.with_new_epoch().without_member(NodeName("n1"))
        error = await (await Caller.of(n1)).refused("change_members", "remove", "n1")
        assert error.code == "not_known"
        assert n1.proposed(AuditEntry) == []


async def test_node_request_returns_role_peers_and_counters() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        await Bank("bank-a").join(n1)
        client = await Caller.of(n1)
        await client.decide(new_txid(), Verdict.COMMIT, "a")
        said = await client.ask("node")
        assert said["node"] == "n1"
        assert said["cluster"] == CLUSTER
        assert said["cluster_name"] == "test"
        assert said["role"] == "leader"
        assert said["leader"] == "n1"
        assert said["participants"] == ["bank-a"]
        assert (said["open"], said["oldest_open_ms"]) == (1, NOW_MS)
        assert said["running"] == 0
        assert said["wall_ms"] == NOW_MS
        assert said["peers"] == {"n2": {"up": True, "match": None, "refused": ""}}
        assert {"term", "commit_index", "applied_index", "log_first", "log_last", "decisions_in_memory"} <= said.keys()
        assert {"horizon_ms", "uptime_s", "version", "pid"} <= said.keys()
        assert (await (await Caller.of(n2)).ask("node"))["role"] == "follower"


async def test_txns_pages_newest_first() -> None:
    async with serving_one() as served:
        client, txids = await Caller.of(served), [new_txid() for _ in range(4)]
        for i, txid in enumerate(txids):
            await client.decide(txid, Verdict(i % 2), *(["a"] if i == 1 else []))
        rows = await client.ask("txns", {"state": None, "limit": 3, "before": None})
        assert [row["txid"] for row in rows] == txids[:0:-1]
        assert [row["txid"] for row in await client.ask("txns", {"before": txids[1]})] == [txids[0]]
        assert [row["txid"] for row in await client.ask("txns", {"state": "aborted"})] == [txids[2], txids[0]]
        (row,) = await client.ask("txns", {"state": "open"})
        assert row["outstanding"] == ["a"]
        assert (row["state"], row["reason"], row["term"]) == (State.COMMITTED, "", 1)


async def test_show_describes_running_or_decided_txid_and_returns_none_otherwise() -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served), new_txid()
        assert await client.ask("show", txid) is None
        answer = client.submit(txid, "a")
        await bank.hears("prepare", txid)
        shown = await client.ask("show", txid)
        assert (shown["state"], shown["running"]) == (
            State.UNDECIDED,
            {"phase": "preparing", "ballots": {"a": "asked"}},
        )
        bank.speak(YES)
        await answer
        shown = await client.ask("show", txid)
        assert (shown["state"], shown["branches"]) == (State.COMMITTED, ["a"])
        assert "running" not in shown


# -- hello --------------------------------------------------------------------------------------------------------


async def test_participant_is_refused_until_cluster_has_id() -> None:
    log = Log("n1", founded=False)
    log.nodes[0].held = True
    async with serving(log) as (served,):
        client = await Caller.of(served)
        assert (await client.ask("node"))["cluster"] == ""
        with pytest.raises(Unavailable, match="does not take part in its cluster yet"):
            await dial(served, End(), "participant", {"name": "a", "instance": "i"})
        log.nodes[0].held = False
        log.nodes[0].release()
        await Bank("a").join(served)
        assert len((await client.ask("node"))["cluster"]) == 16


async def test_participant_with_resource_name_is_refused() -> None:
    async with serving(Log("n1"), resources=("ledger",)) as (served,):
        client, bank = await Caller.of(served), await Bank("bank").join(served)
        with pytest.raises(
            LocalProtocolError, match=r"'ledger' is a resource in this node's cluster.yaml.*another name"
        ):
            await Bank("ledger").join(served)
        assert (await client.ask("node"))["participants"] == ["bank"]
        assert (await client.submit(new_txid(), "bank"))[0] == State.COMMITTED
        assert bank.conns[0].closed is False


async def test_submit_to_resource_is_refused_with_hint() -> None:
    async with serving(Log("n1"), resources=("ledger",)) as (served,):
        client, bank, txid = await Caller.of(served), await Bank("bank").join(served), new_txid()
        error = await client.refused("submit", txid, {"bank": "pay", "ledger": "pay"}, 5000, "decided")
        assert (error.code, "tx.enlist(connection, 'ledger')" in error.message) == ("bad_request", True)
        assert bank.heard == []
        assert served.decision(txid) is None


@pytest.mark.parametrize(
    ("role", "details"),
    [
        ("participant", {}),
        ("participant", {"name": "Bank A", "instance": "i"}),
        ("participant", {"name": "x" * (limits.NAME_LENGTH_MAX + 1), "instance": "i"}),
        ("participant", {"name": "a"}),
        ("participant", {"name": "a", "instance": ""}),
        ("participant", {"name": "a", "instance": "x" * 65}),
        ("participant", {"name": "a", "instance": 7}),
        ("peer", {}),
    ],
)
async def test_invalid_hello_is_refused(role: str, details: dict[str, Any]) -> None:
    async with serving_one() as served:
        with pytest.raises(LocalProtocolError):
            await dial(served, End(), role, details)
        assert served.node.sessions.names() == []


async def test_maximum_length_name_and_instance_are_accepted() -> None:
    async with serving_one() as served:
        name = "x" * limits.NAME_LENGTH_MAX
        await dial(served, Bank(name), "participant", {"name": name, "instance": "y" * 64})
        assert served.node.sessions.names() == [name]


# -- bad input ----------------------------------------------------------------------------------------------------

LONG = "n" * (limits.NAME_LENGTH_MAX + 1)
MANY = [f"b{i}" for i in range(limits.BRANCHES_MAX + 1)]
TX = TxId.new(NOW_MS, b"0123456789")
FUTURE = TxId.new(NOW_MS + limits.ClockBounds.future_ms_max + 1, bytes(10))
FAR = TxId.new(NOW_MS + limits.DECIDE_FUTURE_MS_MAX + 1, bytes(10))

BAD: dict[str, list[list[Any]]] = {
    "decide": [
        [],
        [TX, COMMIT, [], "", 5000, "more"],
        *([txid, COMMIT, [], "", 5000] for txid in (b"", NOT_V7, TX.hex(), None, 7, TX + b"0")),
        *([TX, verdict, [], "", 5000] for verdict in (2, -1, True, "commit", None, 1.5, 1.0, 0.0)),
        *(
            [TX, COMMIT, names, "", 5000]
            for names in (None, "pg", {"pg": 1}, ["pg", "pg"], ["PG"], [""], [7], [LONG], MANY)
        ),
        *([TX, ABORT, [], reason, 5000] for reason in (None, 7, b"x")),
        *([TX, COMMIT, [], "", timeout] for timeout in (0, -1, limits.TIMEOUT_MS_MAX + 1, 1.5, True, "5000", None)),
        [FAR, COMMIT, [], "", 5000],
    ],
    "submit": [
        [],
        *([txid, {"a": 1}, 5000, "decided"] for txid in (b"", NOT_V7, TX.hex(), None, FUTURE)),
        *([TX, given, 5000, "decided"] for given in (None, {}, ["a"], {"A": 1}, {LONG: 1}, dict.fromkeys(MANY))),
        [TX, {"a": b"x" * (limits.PAYLOAD_BYTES_MAX + 1)}, 5000, "decided"],
        *([TX, {"a": 1}, timeout, "decided"] for timeout in (0, limits.TIMEOUT_MS_MAX + 1, True, None)),
        *([TX, {"a": 1}, 5000, wait] for wait in ("", "done", None, True, ["decided"])),
    ],
    "status": [[], [b"x"], [NOT_V7], [TX, TX]],
    "resolve": [[], [TX], [b"x", 5000], [TX, 0], [FAR, 5000]],
    "complete": [[], [TX], [b"x", None], [TX, "a"], [TX, ["a", "a"]]],
    "node": [[1]],
    "txns": [
        [],
        [None],
        [[]],
        *([{"limit": limit}] for limit in (0, limits.ROWS_MAX + 1, True, "7")),
        *([{"state": state}] for state in ("unknown", 1, ["open"])),
        *([{"before": before}] for before in (b"x", "x", 7)),
        [{"order": "oldest"}],
    ],
    "show": [[], [b"x"], [None]],
    "drop_everything": [[]],
}


@pytest.mark.parametrize("method", BAD)
async def test_bad_input_is_bad_request_and_changes_nothing(method: str) -> None:
    async with serving_one() as served:
        bank, client = await Bank("a").join(served), await Caller.of(served)
        before = served.consensus.applied_index
        for params in BAD[method]:
            error = await client.refused(method, *params)
            assert error.code == "bad_request", (params, error)
            assert len(error.message) > 10
        assert served.consensus.applied_index == before
        assert served.consensus.proposed == []
        assert not served.node.transactions.running
        assert bank.heard == []
        assert (await client.submit(new_txid(), "a"))[0] == State.COMMITTED


async def test_input_at_its_bounds_is_accepted() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        edge = TxId.new(NOW_MS + limits.ClockBounds.future_ms_max, bytes(10))
        names = ["n" * limits.NAME_LENGTH_MAX, *MANY[: limits.BRANCHES_MAX - 1]]
        answer = await client.ask("decide", edge, ABORT, names, "x" * limits.REASON_LENGTH_MAX, limits.TIMEOUT_MS_MAX)
        assert answer[0] == State.ABORTED
        await client.ask("txns", {"limit": limits.ROWS_MAX})
        bank, txid = await Bank("a").join(served), new_txid()
        envelope = len(b"\x81\xa1a\xc6....")
        payload = b"x" * (limits.PAYLOAD_BYTES_MAX - envelope)
        assert (await client.ask("submit", txid, {"a": payload}, 5000, "decided"))[0] == State.COMMITTED
        assert bank.heard[0] == ("prepare", txid)
        error = await client.refused("submit", new_txid(), {"a": payload + b"x"}, 5000, "decided")
        assert f"{limits.PAYLOAD_BYTES_MAX + 1} bytes" in error.message


async def test_submit_behind_horizon_is_refused() -> None:
    async with serving_one() as served:
        bank, client = await Bank("a").join(served), await Caller.of(served)
        served.consensus.log.append(AdvanceHorizon(NOW_MS - 5_000))
        error = await client.refused("submit", new_txid(NOW_MS - 5_001), {"a": 1}, 5000, "decided")
        assert error.code == "bad_request"
        assert "older than the horizon" in error.message
        assert bank.heard == []
        assert (await client.submit(new_txid(NOW_MS - 5_000), "a"))[0] == State.COMMITTED


@pytest.mark.parametrize("method", ["status", "resolve", "submit"])
async def test_old_txid_returns_unavailable_if_horizon_cannot_be_confirmed(method: str) -> None:
    """The horizon may have been lowered, and the transaction committed since."""
    async with serving_one(bounds=NodeBounds(question_ms=50)) as served:
        bank, client, old = await Bank("a").join(served), await Caller.of(served), new_txid(NOW_MS - 5_001)
        served.consensus.log.append(AdvanceHorizon(NOW_MS - 5_000))
        served.consensus.held = True
        rest = {"status": (), "resolve": (50,), "submit": ({"a": 1}, 50, "decided")}
        assert (await client.refused(method, old, *rest[method])).code == "unavailable"
        assert bank.heard == []
        served.consensus.lose()


async def test_handler_bug_fails_only_its_request(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_one() as served:
        client, other = await Caller.of(served), await Caller.of(served)
        unseen: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: unseen.append(context))
        monkeypatch.setattr(served.consensus, "decisions", lambda *_: 1 // 0)
        assert (await client.refused("txns", {})).code == "internal"
        assert [type(context["exception"]) for context in unseen] == [ZeroDivisionError]
        for caller in (client, other):
            assert (await caller.decide(new_txid()))[0] == State.COMMITTED


async def test_coordinator_bug_leaves_one_transaction_in_doubt(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_one() as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        with monkeypatch.context() as broken:
            broken.setattr(RunningTransaction, "_propose", lambda *_: 1 // 0)
            assert (await client.refused("submit", txid, {"a": 1}, 5000, "decided")).code == "in_doubt"
        assert not served.node.transactions.running
        assert bank.told(txid) == []
        assert (await client.submit(new_txid(), "a"))[0] == State.COMMITTED


async def test_broken_invariant_halts_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_one() as served:
        bank, client = await Bank("a", prepare=SILENCE).join(served), await Caller.of(served)
        answer = client.submit(new_txid(), "a")
        await async_until(lambda: bank.silent)
        (running,) = served.node.transactions.running.values()
        running.feed(BranchAcknowledged("a"))
        assert "invariant broken" in str(served.halted.pop())
        bank.speak(YES)
        await answer


async def test_unexpected_notification_closes_only_senders_connection() -> None:
    async with serving_one() as served:
        rude, client = await Caller.of(served), await Caller.of(served)
        rude.conn.notify("hurry", [])
        await async_until(lambda: rude.conn.closed)
        assert (await client.decide(new_txid()))[0] == State.COMMITTED


async def test_future_txid_check_uses_node_clock() -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        client = await Caller.of(served)
        bank = await Bank("a").join(served)
        error = await client.refused("submit", FUTURE, {"a": 1}, 5000, "decided")
        assert codes.is_clock_error(error)
        assert bank.heard == []
        clock.ms += 1
        assert (await client.submit(FUTURE, "a"))[0] == State.COMMITTED


@pytest.mark.parametrize("method", ["decide", "resolve"])
async def test_prepared_txid_is_decided_despite_clock_skew(method: str) -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        client = await Caller.of(served)
        rest = (COMMIT, [], "", 5000) if method == "decide" else (5000,)
        assert codes.is_clock_error(await client.refused(method, FAR, *rest))
        clock.ms += 1
        assert (await client.ask(method, FAR, *rest))[0] == (method == "decide")


@pytest.mark.parametrize("method", ["status", "resolve", "decide"])
async def test_node_with_slow_clock_returns_recorded_outcome(method: str) -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        client, txid = await Caller.of(served), new_txid()
        await client.decide(txid, Verdict.COMMIT, "a")
        clock.ms = 0
        rest = {"status": (), "resolve": (5000,), "decide": (COMMIT, ["a"], "", 5000)}[method]
        assert (await client.ask(method, txid, *rest))[0] == State.COMMITTED

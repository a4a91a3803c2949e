"""An operator can close a lost branch. If the branch returns anyway, it still gets its outcome."""

from typing import Any

import pytest

from raftcoord import limits
from raftcoord.core.tables.audit_log import AuditLog
from raftcoord.core.tables.decision import ClosedBranch
from raftcoord.core.tables.decisions import Close, Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.locks import Acquire, LockTable
from raftcoord.errors import Unavailable
from raftcoord.types import State, Verdict
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, Bank, Caller, decided, new_txid, serving, serving_one
from tests.support.until import async_until


async def test_close_completes_branch_and_records_operator() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), decided(served, "a", "gone")
        assert await client.ask("close", [[txid, ["gone"]]], "ops", "the shop was sold") == {"closed": 1}
        assert served.decision(txid).outstanding == ("a",)  # type: ignore[union-attr]
        row = await client.ask("show", txid)
        assert row["closed"] == [
            {"branch": "gone", "who": "ops", "why": "the shop was sold", "at_ms": served.clock.ms},
        ]
        assert await client.ask("close", [[txid, ["gone"]]], "dev", "again") == {"closed": 1}
        assert len(served.proposed(Close)) == 1


async def test_closed_branch_still_resolves_to_committed() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), decided(served, "a", "gone")
        await client.ask("complete", txid, ["a"])
        await client.ask("close", [[txid, ["gone"]]], "ops", "gone")
        served.consensus.log.append(AdvanceHorizon(txid.ms + 1))
        assert served.consensus.ledger.open_count == 0
        back = await Bank("gone").join(served)
        assert (await back.ask("resolve", txid, "gone", 5000))[0] == State.COMMITTED
        assert (await back.ask("status", txid, "gone"))[0] == State.COMMITTED
        assert (await client.ask("resolve_branch", txid, "gone", 5000))[0] == State.COMMITTED
        assert await client.outcome(txid) is State.COMMITTED


async def test_only_outstanding_branch_can_be_closed() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        commit = decided(served, "a")
        forgotten = decided(served, "a")
        for txid, branch, says in (
            (new_txid(), "a", "is UNDECIDED"),
            (commit, "b", "has no branch 'b'"),
        ):
            error = await client.refused("close", [[txid, [branch]]], "ops", "gone")
            assert (error.code, says in error.message) == ("bad_request", True), error.message
        served.consensus.log.append(Complete(((forgotten, ("a",)),)))
        assert await client.ask("close", [[forgotten, ["a"]]], "ops", "gone") == {"closed": 0}
        served.consensus.log.append(AdvanceHorizon(forgotten.ms + 1))
        assert "is FORGOTTEN" in (await client.refused("close", [[forgotten, ["a"]]], "ops", "gone")).message
        assert served.proposed(Close) == []


async def test_closing_aborted_branch_releases_locks() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), new_txid()
        served.consensus.log.append(
            Acquire(str(txid), 1, "shop", 10_000, ("order",), False, 1, 0, branches=("a", "gone"))
        )
        served.consensus.log.append(Decide(txid, Verdict.ABORT, (), "", "", 0))
        await client.ask("complete", txid, ["a"])
        locks = served.consensus.ledger[LockTable]
        assert locks.holders("order")
        assert await client.ask("close", [[txid, ["gone"]]], "ops", "it burnt") == {"closed": 1}
        assert not locks.holders("order")
        (act,) = served.consensus.ledger[AuditLog].iter_newest_first()
        assert (act.who, act.what, act.why) == ("ops", f"closed: gone of {txid}", "it burnt")
        assert await client.ask("close", [[txid, ["gone"]]], "ops", "again") == {"closed": 0}
        back = await Bank("gone").join(served)
        assert (await back.ask("resolve", txid, "gone", 5000))[0] == State.ABORTED


async def test_closing_several_branches_is_atomic() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        good, bad = decided(served, "a"), new_txid()
        await client.refused("close", [[good, ["a"]], [bad, ["a"]]], "ops", "gone")
        assert served.decision(good).outstanding == ("a",)  # type: ignore[union-attr]


async def test_branch_of_connected_participant_cannot_be_closed() -> None:
    async with serving_one() as served:
        await Bank("a", commit=SILENCE).join(served)
        client, txid = await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        assert "is connected" in (await client.refused("close", [[txid, ["a"]]], "ops", "gone")).message


async def test_lagging_node_catches_up_before_close() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        n2.consensus.behind = True
        txid = decided(n1, "a")
        asked = (await Caller.of(n2)).begin("close", [[txid, ["a"]]], "ops", "gone")
        await async_until(lambda: not n2.consensus.waiting)
        n2.consensus.behind = False
        n2.consensus.catch_up()
        assert await asked == {"closed": 1}
        assert n1.decision(txid).closed[0].who == "ops"  # type: ignore[union-attr]


async def test_close_requires_majority() -> None:
    async with serving_one() as served:
        client, txid = await Caller.of(served), decided(served, "a")
        served.consensus.refusing = Unavailable("no leader")
        assert (await client.refused("close", [[txid, ["a"]]], "ops", "gone")).code == "unavailable"


T = new_txid()


@pytest.mark.parametrize(
    ("params", "says"),
    [
        ([[], "ops", "gone"], "branches, got 0"),
        ([[[T, []]], "ops", "gone"], "branches, got 0"),
        ([[[T]], "ops", "gone"], "a list of"),
        (["all", "ops", "gone"], "a list of"),
        ([[[T, ["a b"]]], "ops", "gone"], "is not a name"),
        ([[[b"x", ["a"]]], "ops", "gone"], "is not a txid"),
        ([[[T, ["a"]]], "", "gone"], "your name must have"),
        ([[[T, ["a"]]], "ops", " "], "the reason must have"),
        ([[[T, ["a"]]], "ops", "a\nb"], "the reason must have"),
        ([[[T, ["a"]]], "ops", "x" * (limits.REASON_LENGTH_MAX + 1)], "the reason must have"),
        ([[[T, ["a"]]], "ops"], "but 2 were given"),
    ],
)
async def test_invalid_close_request_is_refused(params: list[Any], says: str) -> None:
    async with serving_one() as served:
        error = await (await Caller.of(served)).refused("close", *params)
        assert (error.code, says in error.message) == ("bad_request", True), error.message


async def test_close_batch_limit_is_exact() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        txids = [decided(served, "a") for _ in range(limits.BRANCHES_SETTLED_MAX + 1)]
        pairs = [[txid, ["a"]] for txid in txids]
        assert "must contain 1 to" in (await client.refused("close", pairs, "ops", "gone")).message
        assert await client.ask("close", pairs[1:], "ops", "gone") == {"closed": limits.BRANCHES_SETTLED_MAX}
        assert served.consensus.ledger.open_count == 1
        assert served.decision(txids[1]).closed == (ClosedBranch("a", "ops", "gone", served.clock.ms),)  # type: ignore[union-attr]

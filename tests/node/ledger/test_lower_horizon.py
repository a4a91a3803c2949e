"""Lowering a horizon that was moved into the future: who may do it, when, and how far."""

from typing import Any

import pytest

from raftcoord import limits
from raftcoord.api.reports.times import format_timestamp
from raftcoord.core.tables.audit_log import AuditEntry
from raftcoord.core.tables.horizon import HORIZON_PSEUDO_BRANCH, AdvanceHorizon, LowerHorizon
from raftcoord.types import NodeName, State, TxId, Verdict
from tests.node.local_consensus import Log
from tests.node.world import NOW_MS, Caller, Clock, Served, new_txid, serving, serving_one
from tests.support.until import async_until

DAY_MS = 86_400_000
MOVED_MS = NOW_MS + 2 * DAY_MS
BEYOND_MS = limits.ClockBounds.future_ms_max + limits.ClockBounds.spread_ms_max


async def ask(served: Served, client: Caller, after_ms: int = 0) -> Any:
    return await client.ask("lower_horizon", "anna", after_ms)


def offsets(served: Served, *ms: int | None) -> None:
    served.consensus.offsets = {NodeName(f"n{at}"): value for at, value in enumerate(ms, 2)}


@pytest.mark.parametrize(("peer_ms", "ahead_ms"), [(3_000, 3_000), (-3_000, 0)])
async def test_lowered_horizon_accepts_new_txids(peer_ms: int, ahead_ms: int) -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        client, before = await Caller.of(served), new_txid()
        await client.decide(before, Verdict.COMMIT)
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        offsets(served, peer_ms, -7_000)
        found = await ask(served, client)
        lowest_ms = NOW_MS + ahead_ms + BEYOND_MS
        assert found == {"was_ms": MOVED_MS, "horizon_ms": lowest_ms, "who": "anna", "at_ms": NOW_MS}
        assert served.consensus.ledger.horizon_ms == lowest_ms
        for forgotten in (before, new_txid(), new_txid(lowest_ms - 1)):
            assert await client.outcome(forgotten) is State.FORGOTTEN
            assert (await client.decide(forgotten, Verdict.COMMIT))[0] == State.FORGOTTEN
        clock.ms = lowest_ms
        assert (await client.decide(new_txid(lowest_ms), Verdict.COMMIT))[0] == State.COMMITTED
        (record,) = served.consensus.ledger.damages()
        assert (record.branch, record.acknowledged_by) == (HORIZON_PSEUDO_BRANCH, "anna")


@pytest.mark.parametrize(
    ("peers", "why"),
    [
        ((0, None), "the clock of node n3 is not known"),
        ((0, limits.ClockBounds.spread_ms_max + 1), "the clock of node n3 is more than 60 s"),
        ((-limits.ClockBounds.spread_ms_max - 1, 0), "the clock of node n2 is more than 60 s"),
    ],
)
async def test_horizon_is_lowered_only_if_all_clocks_are_known_and_agree(
    peers: tuple[int | None, ...], why: str
) -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        offsets(served, *peers)
        error = await client.refused("lower_horizon", "anna", 0)
        assert error.code == "unavailable"
        assert why in error.message
        assert served.proposed(LowerHorizon) == []


@pytest.mark.parametrize("over_ms", [0, 1])
async def test_horizon_is_lowered_only_if_too_far_in_future(over_ms: int) -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        served.consensus.log.append(AdvanceHorizon(NOW_MS + BEYOND_MS + over_ms))
        if over_ms:
            assert (await ask(served, client))["horizon_ms"] == NOW_MS + BEYOND_MS
        else:
            assert "nothing to lower" in (await client.refused("lower_horizon", "anna", 0)).message


@pytest.mark.parametrize(
    ("horizon_ms", "why"),
    [
        (0, "is not in the future"),
        (NOW_MS - DAY_MS, "is not in the future"),
        (NOW_MS + 59_500, "which reach it within 60 s"),
        (MOVED_MS, "the time given with --after"),
    ],
)
async def test_error_explains_why_horizon_is_not_lowered(horizon_ms: int, why: str) -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        if horizon_ms:
            served.consensus.log.append(AdvanceHorizon(horizon_ms))
        assert why in (await client.refused("lower_horizon", "anna", MOVED_MS + 60_000)).message


async def test_after_option_keeps_horizon_above_txid_from_fast_clock() -> None:
    async with serving_one() as served:
        client, ahead = await Caller.of(served), new_txid(NOW_MS + DAY_MS)
        await client.decide(ahead, Verdict.COMMIT, "a")
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        error = await client.refused("lower_horizon", "anna", 0)
        assert f"a clock that showed {ahead.ms} ms" in error.message
        assert (await ask(served, client, ahead.ms))["horizon_ms"] == ahead.ms + 1
        assert await client.outcome(ahead) is State.COMMITTED
        (act,) = served.proposed(AuditEntry)
        assert act.what.endswith(f"to {format_timestamp(ahead.ms + 1)}, with --after {format_timestamp(ahead.ms)}")


@pytest.mark.parametrize("moves_again", [False, True])
async def test_second_lowering_requires_after_option(moves_again: bool) -> None:
    async with serving_one() as served:
        client, forgotten = await Caller.of(served), new_txid(NOW_MS + DAY_MS)
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        await ask(served, client, forgotten.ms + 60_000)
        if moves_again:
            served.consensus.log.append(AdvanceHorizon(MOVED_MS + DAY_MS))
        assert "was lowered before" in (await client.refused("lower_horizon", "anna", 0)).message
        assert await client.outcome(forgotten) is State.FORGOTTEN
        assert (await ask(served, client, forgotten.ms))["horizon_ms"] == forgotten.ms + 1


async def test_second_copy_of_command_reports_success() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        served.consensus.held = True
        lowering = client.begin("lower_horizon", "anna", 0)
        await async_until(lambda: served.proposed(LowerHorizon))
        served.consensus.log.append(*served.proposed(LowerHorizon))
        served.consensus.held = False
        served.consensus.release()
        assert (await lowering)["horizon_ms"] == NOW_MS + BEYOND_MS


async def test_only_leader_lowers_horizon() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        n1.consensus.log.append(AdvanceHorizon(MOVED_MS))
        client = await Caller.of(n2)
        assert "does not lead" in (await client.refused("lower_horizon", "anna", 0)).message
        assert n2.proposed(LowerHorizon) == []


@pytest.mark.parametrize(
    "params", [[], ["anna"], ["", 0], ["anna", -1], ["anna", "now"], ["anna", True], ["anna", limits.TIME_MS_MAX + 1]]
)
async def test_bad_input_lowers_nothing(params: list[Any]) -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        assert (await client.refused("lower_horizon", *params)).code == "bad_request"
        assert served.consensus.ledger.horizon_ms == MOVED_MS


async def test_lowering_record_has_current_timestamp() -> None:
    async with serving_one() as served:
        client = await Caller.of(served)
        served.consensus.log.append(AdvanceHorizon(MOVED_MS))
        await ask(served, client)
        (record,) = served.consensus.ledger.damages()
        assert TxId(bytes(record.txid)).ms == NOW_MS

"""The leader's automatic proposals: the cluster id and the horizon."""

import itertools

import pytest

from raftcoord import limits
from raftcoord.core.ledger import Ledger
from raftcoord.core.releases import NodeRelease, make_own_release
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.lost_range import LostRange
from raftcoord.core.tables.version import NEWEST, OLDEST, RaiseVersion
from raftcoord.errors import Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.types import NodeName, State, TxId, Verdict
from tests.node.local_consensus import CLUSTER, Log
from tests.node.world import NOW_MS, Caller, Clock, Served, new_txid, serving, serving_one
from tests.support.memory_store import fields
from tests.support.until import async_until

STEP = NodeBounds.retire_step_ms_max
NEAR, FAR = limits.ClockBounds.spread_ms_max, limits.ClockBounds.spread_ms_max + 1


def offsets(*ms: int | None) -> dict[NodeName, int | None]:
    return {NodeName(f"n{i + 2}"): value for i, value in enumerate(ms)}


@pytest.mark.parametrize(
    ("peers", "ahead_ms"),
    [
        ([], 0),
        ([NEAR, FAR], 0),
        ([-NEAR, None], -NEAR),
        ([-NEAR, -1], -1),
        ([FAR, -FAR], None),
        ([None, None], None),
        ([0, 0, FAR, None], 0),
        ([-5, -3, FAR, None], -3),
        ([0, None, FAR, None], None),
    ],
)
async def test_horizon_moves_only_if_most_clocks_agree(peers: list[int | None], ahead_ms: int | None) -> None:
    """``ahead_ms`` is the offset from the leader's clock that the horizon follows, or None if it must not move."""
    log = Log("n1")
    log.nodes[0].offsets = offsets(*peers)
    async with serving(log, bounds=NodeBounds(retire_every_ms=5)) as (served,):
        assert served.node.retirement.is_clock_in_sync() is (ahead_ms is not None)
        if ahead_ms is not None:
            latest_ms = NOW_MS + ahead_ms - limits.RETENTION_MS_DEFAULT
            await async_until(lambda: served.consensus.ledger.horizon_ms == latest_ms)
        else:
            served.node.retirement._update_target()
            assert served.proposed(AdvanceHorizon) == []


@pytest.mark.parametrize(("peers", "warns"), [([None, None], False), ([None, FAR], True)])
async def test_only_measured_clocks_are_blamed(
    peers: list[int | None], warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    log = Log("n1")
    log.nodes[0].offsets = offsets(*peers)
    async with serving(log) as (served,):
        served.node.retirement._update_target()
    assert ("check the clocks" in caplog.text) is warns


async def test_follower_does_not_move_horizon() -> None:
    async with serving(Log("n1", "n2")) as (n1, n2):
        for one in (n1, n2):
            one.consensus.offsets = offsets(0)
            one.node.retirement._update_target()
        assert len(n1.proposed(AdvanceHorizon)) == 1
        assert n2.proposed(AdvanceHorizon) == []


async def test_unchanged_horizon_is_not_proposed() -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        for _ in range(3):
            served.node.retirement._update_target()
            await async_until(lambda: served.consensus.ledger.horizon_ms)
        assert len(served.proposed(AdvanceHorizon)) == 1
        clock.ms += 1
        served.node.retirement._update_target()
        assert len(served.proposed(AdvanceHorizon)) == 2


@pytest.mark.parametrize(("late_ms", "moved_ms"), [(0, 0), (1, 1), (STEP, STEP), (STEP + 1, STEP), (1 << 40, STEP)])
async def test_horizon_advances_at_most_one_step_per_update(late_ms: int, moved_ms: int) -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        served.node.retirement._update_target()
        await async_until(lambda: served.consensus.ledger.horizon_ms)
        before_ms = served.consensus.ledger.horizon_ms
        clock.ms += late_ms
        served.node.retirement._update_target()
        await async_until(lambda: served.consensus.ledger.horizon_ms == before_ms + moved_ms)


async def test_recovery_freezes_horizon_for_one_retention_period() -> None:
    """The outage exceeded the retention. Behind the horizon, outcomes cannot be recorded and branches stay prepared."""
    clock, retention_ms = Clock(), limits.RETENTION_MS_DEFAULT
    began_ms, recovered_ms = NOW_MS - 2 * retention_ms, NOW_MS
    async with serving_one(clock=clock) as served:
        lost = LostRange(1, began_ms, recovered_ms)
        served.consensus.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST, horizon_ms=began_ms, gap=lost))
        for passed_ms in (0, retention_ms - 1):
            clock.ms = recovered_ms + passed_ms
            served.node.retirement._update_target()
            assert served.proposed(AdvanceHorizon) == []
        clock.ms = recovered_ms + retention_ms
        served.node.retirement._update_target()
        await async_until(lambda: served.consensus.ledger.horizon_ms == began_ms + STEP)


async def test_decisions_are_forgotten_in_small_batches() -> None:
    """All nodes delete them at once, and none of them sends a heartbeat meanwhile."""
    clock = Clock()
    async with serving_one(clock=clock, bounds=NodeBounds(retire_rows_max=10, retire_pause_ms=1)) as served:
        ledger = served.consensus.ledger
        client = await Caller.of(served)
        made = [NOW_MS - limits.RETENTION_MS_DEFAULT + number for number in range(35)]
        for ms in made:
            await client.decide(TxId.new(ms, bytes(10)), Verdict.COMMIT)
        served.node.retirement._update_target()
        await async_until(lambda: ledger.horizon_ms)
        clock.ms += 35
        served.node.retirement._update_target()
        await async_until(lambda: not ledger.memory_count)
        moves = [command.before_ms for command in served.proposed(AdvanceHorizon)]
        assert max(sum(low <= ms < high for ms in made) for low, high in itertools.pairwise(moves)) == 10


async def test_retention_keeps_open_decisions() -> None:
    clock = Clock()
    async with serving_one(clock=clock) as served:
        client, finished, open_ = await Caller.of(served), new_txid(), new_txid()
        await client.decide(finished, Verdict.COMMIT)
        await client.decide(open_, Verdict.COMMIT, "a")
        clock.ms += limits.RETENTION_MS_DEFAULT + 1
        served.node.retirement._update_target()
        await async_until(lambda: served.consensus.ledger.horizon_ms)
        assert await client.outcome(finished) is State.FORGOTTEN
        assert await client.outcome(open_) is State.COMMITTED


# -- founding -----------------------------------------------------------------------------------------------------


async def test_first_leader_founds_cluster_once() -> None:
    log = Log("n1", "n2", founded=False)
    async with serving(log) as (n1, n2):
        await async_until(lambda: n1.consensus.ledger.cluster)
        cluster = n1.consensus.ledger.cluster
        assert len(cluster) == 16
        assert int(cluster, 16) >= 0
        log.lead(n2.consensus)
        assert n2.consensus.ledger.cluster == cluster
        assert n2.proposed(SetClusterId) == []


OF_OLDEST_VERSION = NodeRelease("other", OLDEST, OLDEST, 0)


@pytest.mark.parametrize("others_run", [make_own_release("this", Ledger()), OF_OLDEST_VERSION, None])
async def test_new_cluster_uses_newest_common_version(others_run: NodeRelease | None) -> None:
    """A node that cannot read the version would halt on the command that raises it."""
    log = Log("n1", "n2", founded=False)
    log.nodes[0].others_run = others_run
    async with serving(log) as (n1, _):
        await async_until(lambda: n1.consensus.ledger.cluster)
        is_newest = others_run not in (OF_OLDEST_VERSION, None)
        assert n1.proposed(RaiseVersion) == ([RaiseVersion(NEWEST)] if is_newest else [])
        assert n1.consensus.ledger.version == (NEWEST if is_newest else OLDEST)
        assert [each.founded_ms for each in n1.proposed(SetClusterId)] == [n1.clock.ms if is_newest else None]


async def found_late(served: Served) -> str:
    await async_until(lambda: served.consensus.ledger.cluster)
    return served.consensus.ledger.cluster


@pytest.mark.parametrize("how", ["refused", "lost"])
async def test_founding_is_retried_until_it_succeeds(how: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.node.ledger.retention._CLUSTER_ID_RETRY_MS", 2)
    monkeypatch.setattr("raftcoord.node.ledger.retention._DEADLINE_MS", 10)
    log = Log("n1", founded=False)
    log.nodes[0].refusing = Unavailable("full") if how == "refused" else None
    log.nodes[0].held = how == "lost"
    async with serving(log) as (served,):
        await async_until(lambda: served.consensus.refusing or served.consensus.waiting)
        served.consensus.lose()
        assert served.consensus.ledger.cluster == ""
        served.consensus.refusing, served.consensus.held = None, False
        assert len(await found_late(served)) == 16

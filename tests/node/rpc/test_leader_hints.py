"""Leader hints: how a node notifies clients of the leader and its load."""

import asyncio
from typing import Any

import pytest

from raftcoord.api.reports.leader import LEADER_HINT_KEY, SUBSCRIBE_KEY, Leader, LeaderHint, read_hint
from raftcoord.limits import NodeBounds
from raftcoord.node.rpc.leader_hints import OVERLOAD_THRESHOLD, OverloadDetector
from raftcoord.rpc.connection import Connection
from tests.node.local_consensus import Log
from tests.node.world import End, Served, dial, serving
from tests.support.until import async_until


class HintRecorder(End):
    """A client that records its notifications."""

    def __init__(self) -> None:
        self.told: list[Any] = []

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        assert method == LEADER_HINT_KEY
        self.told.append(params)

    async def greeted(self, served: Served, **details: Any) -> Any:
        """Connect, and return the leader hint from the hello response."""
        _, hello = await dial(served, self, "client", {"name": "reader", **details})
        return hello[LEADER_HINT_KEY]


def test_hint_round_trips() -> None:
    for hint in (LeaderHint(None), LeaderHint(Leader("n1", 7)), LeaderHint(Leader("n1", 7), is_full=True)):
        assert read_hint(hint.encode()) == hint


def test_only_subscribers_are_notified_of_new_leader() -> None:
    async def main() -> None:
        log = Log("n1", "n2")
        async with serving(log) as (n1, n2):
            follower, older = HintRecorder(), HintRecorder()
            assert await follower.greeted(n2, **{SUBSCRIBE_KEY: True}) == ["n1", 1, False]
            assert await older.greeted(n2) == ["n1", 1, False]
            log.lead(None)
            log.lead(n2.consensus)
            await async_until(lambda: len(follower.told) == 2)
            assert follower.told == [["", 0, False], ["n2", 3, False]]
            assert older.told == []
            assert n1.node.consensus.status.leader == "n2"

    asyncio.run(main())


@pytest.mark.parametrize("leader", ["n1", "n2"])
def test_only_leader_reports_overload(leader: str) -> None:
    async def main() -> None:
        log = Log("n1", "n2")
        log.leader = next(node for node in log.nodes if node.name == leader)
        busy = FakeCpuClock()
        async with serving(log, bounds=NodeBounds(load_ms=5, load_quiet=2), busy_s=busy) as (n1, _):
            reader = HintRecorder()
            assert await reader.greeted(n1, **{SUBSCRIBE_KEY: True}) == [leader, 1, False]
            busy.share = 1.0
            await busy.looked_at(3)
            busy.share = 0.0
            await busy.looked_at(4)
            assert reader.told == ([["n1", 1, True], ["n1", 1, False]] if leader == "n1" else [])

    asyncio.run(main())


class FakeCpuClock:
    """The CPU time of an event loop that computes for ``share`` of its time."""

    def __init__(self) -> None:
        self.share = 0.0
        self._looks = 0
        self._at_s = 0.0
        self._used_s = 0.0

    def __call__(self) -> float:
        now_s = asyncio.get_running_loop().time()
        self._used_s += self.share * (now_s - self._at_s)
        self._at_s = now_s
        self._looks += 1
        return self._used_s

    async def looked_at(self, times: int) -> None:
        """Wait until both nodes have taken the given number of measurements."""
        enough = self._looks + 2 * times
        await async_until(lambda: self._looks >= enough)


# -- room: a leader of three nodes -------------------------------------------------------------------------------------


def overload_states(loads: list[float], nodes: int = 3, quiet: int = 3) -> list[bool]:
    """Return the overload state after each of these loads."""
    detector, seen = OverloadDetector(quiet), []
    for load in loads:
        detector.add(load, nodes)
        seen.append(detector.is_overloaded)
    return seen


def test_overload_starts_at_threshold() -> None:
    assert overload_states([OVERLOAD_THRESHOLD - 0.001, OVERLOAD_THRESHOLD]) == [False, True]


def test_overload_ends_after_consecutive_quiet_intervals() -> None:
    quiet = OVERLOAD_THRESHOLD / 6 - 0.001
    assert overload_states([1.0, quiet, quiet, 0.5, quiet, quiet, quiet]) == [True] * 6 + [False]


@pytest.mark.parametrize("nodes", [2, 3, 5, 7])
@pytest.mark.parametrize("demand", [OVERLOAD_THRESHOLD, 1.0, 3.0])
def test_overload_does_not_flap_under_constant_demand(nodes: int, demand: float) -> None:
    """After clients spread out, the leader sees only part of the demand, which must not count as quiet."""
    detector, changes = OverloadDetector(3), 0
    for _ in range(100):
        was = detector.is_overloaded
        detector.add(min(1.0, demand / nodes if was else demand), nodes)
        changes += detector.is_overloaded is not was
    assert changes == 1

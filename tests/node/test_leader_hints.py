"""Who leads, and whether it has room: what a node tells its clients."""

import asyncio
from typing import Any

import pytest

from raftcoord.api.leader import FOLLOWS, LEADING, Hint, Leader, read_hint
from raftcoord.limits import NodeBounds
from raftcoord.node.leader_hints import LEADER_FULL, OverloadDetector
from raftcoord.rpc.connection import Connection
from tests.node.local_consensus import Log
from tests.node.world import End, Served, dial, serving
from tests.support.until import async_until


class Reader(End):
    """A client that remembers what it was told unasked."""

    def __init__(self) -> None:
        self.told: list[Any] = []

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        assert method == LEADING
        self.told.append(params)

    async def greeted(self, served: Served, **details: Any) -> Any:
        """What the hello says of who leads."""
        _, hello = await dial(served, self, "client", {"name": "reader", **details})
        return hello[LEADING]


def test_a_hint_reads_as_it_was_written() -> None:
    for hint in (Hint(None), Hint(Leader("n1", 7)), Hint(Leader("n1", 7), is_full=True)):
        assert read_hint(hint.write()) == hint


def test_clients_that_asked_for_it_hear_of_the_next_leader_and_others_are_left_alone() -> None:
    async def main() -> None:
        log = Log("n1", "n2")
        async with serving(log) as (n1, n2):
            follower, older = Reader(), Reader()
            assert await follower.greeted(n2, **{FOLLOWS: True}) == ["n1", 1, False]
            assert await older.greeted(n2) == ["n1", 1, False]
            log.lead(None)
            log.lead(n2.consensus)
            await async_until(lambda: follower.told)
            assert follower.told == [["n2", 3, False]]
            assert older.told == []
            assert n1.node.consensus.leader == "n2"

    asyncio.run(main())


@pytest.mark.parametrize("leader", ["n1", "n2"])
def test_an_overloaded_node_says_so_only_while_it_leads(leader: str) -> None:
    async def main() -> None:
        log = Log("n1", "n2")
        log.leader = next(node for node in log.nodes if node.name == leader)
        busy = Busy()
        async with serving(log, bounds=NodeBounds(load_ms=5, load_quiet=2), busy_s=busy) as (n1, _):
            reader = Reader()
            assert await reader.greeted(n1, **{FOLLOWS: True}) == [leader, 1, False]
            busy.share = 1.0
            await busy.looked_at(3)
            busy.share = 0.0
            await busy.looked_at(4)
            assert reader.told == ([["n1", 1, True], ["n1", 1, False]] if leader == "n1" else [])

    asyncio.run(main())


class Busy:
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
        """Wait until both nodes have measured so often."""
        enough = self._looks + 2 * times
        await async_until(lambda: self._looks >= enough)


# -- room: a leader of three nodes -------------------------------------------------------------------------------------


def after(loads: list[float], nodes: int = 3, quiet: int = 3) -> list[bool]:
    """Whether it is full after each of these loads."""
    detector, seen = OverloadDetector(quiet), []
    for load in loads:
        detector.add(load, nodes)
        seen.append(detector.is_overloaded)
    return seen


def test_it_is_full_from_the_bound_on() -> None:
    assert after([LEADER_FULL - 0.001, LEADER_FULL]) == [False, True]


def test_it_has_room_again_only_when_it_was_quiet_for_a_while_without_a_break() -> None:
    quiet = LEADER_FULL / 6 - 0.001
    assert after([1.0, quiet, quiet, 0.5, quiet, quiet, quiet]) == [True] * 6 + [False]


@pytest.mark.parametrize("nodes", [2, 3, 5, 7])
@pytest.mark.parametrize("demand", [LEADER_FULL, 1.0, 3.0])
def test_it_does_not_flap_while_demand_is_what_it_was(nodes: int, demand: float) -> None:
    """What is left to a leader when its clients have spread is a share of the demand, and that looks like quiet."""
    detector, changes = OverloadDetector(3), 0
    for _ in range(100):
        was = detector.is_overloaded
        detector.add(min(1.0, demand / nodes if was else demand), nodes)
        changes += detector.is_overloaded is not was
    assert changes == 1

"""A failpoint node kills itself exactly at the configured point."""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftcoord.telemetry.events import Acknowledged, Asking, Decided, Delivering, Submitting, Voted
from raftcoord.tools.drills.rig import failpoint_node, failpoints
from raftcoord.tools.drills.rig.failpoint_node import Failpoints
from raftcoord.tools.drills.rig.failpoints import (
    CrashPointHit,
    FailpointConfig,
    NodeCrashPoint,
    SlowJournalDisk,
    clear_claim,
    read_claim,
    try_claim,
    write_failpoints,
)
from raftcoord.types import State, TxId, Verdict, Vote

ONE, OTHER = TxId.new(), TxId.new()


def events_of(txid: TxId) -> list[object]:
    """Return the node events for a committed two-branch transaction."""
    return [
        Submitting(txid, ("a", "b")),
        Asking(txid, "a"),
        Asking(txid, "b"),
        Voted(txid, "a", Vote.yes()),
        Voted(txid, "b", Vote.yes()),
        Decided(txid, State.COMMITTED),
        Delivering(txid, "a", Verdict.COMMIT),
        Delivering(txid, "b", Verdict.COMMIT),
        Acknowledged(txid, "a"),
        Acknowledged(txid, "b"),
    ]


class Killed(BaseException):
    """Raised instead of sending SIGKILL."""


@pytest.fixture
def rigged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[FailpointConfig], Failpoints]:
    def kill(pid: int, number: int) -> None:
        assert pid == os.getpid()
        raise Killed

    monkeypatch.setattr(failpoint_node.os, "kill", kill)

    def make(wish: FailpointConfig) -> Failpoints:
        write_failpoints(tmp_path, "n1", wish)
        rig = Failpoints(tmp_path, "n1")
        rig.reload()
        return rig

    return make


@pytest.mark.parametrize(
    ("point", "seen"),
    [
        (NodeCrashPoint.SUBMITTED, 1),
        (NodeCrashPoint.VOTED, 5),
        (NodeCrashPoint.DECIDED, 6),
        (NodeCrashPoint.ACKNOWLEDGED, 9),
    ],
)
def test_node_dies_at_configured_point(
    rigged: Callable[[FailpointConfig], Failpoints], tmp_path: Path, point: NodeCrashPoint, seen: int
) -> None:
    async def scenario() -> int:
        rig = rigged(FailpointConfig(point))
        for number, event in enumerate(events_of(ONE), 1):
            try:
                rig(event)
            except Killed:
                return number
        return 0

    assert asyncio.run(scenario()) == seen
    assert read_claim(tmp_path) == CrashPointHit("n1", ONE)


def test_acknowledged_abort_does_not_count_as_a_commit(
    rigged: Callable[[FailpointConfig], Failpoints], tmp_path: Path
) -> None:
    rig = rigged(FailpointConfig(NodeCrashPoint.ACKNOWLEDGED))
    with suppress(Killed):
        for txid, state in ((OTHER, State.ABORTED), (ONE, State.COMMITTED)):
            for event in (Submitting(txid, ("a", "b")), Decided(txid, state), Acknowledged(txid, "a")):
                rig(event)
    assert read_claim(tmp_path) == CrashPointHit("n1", ONE)


def test_replied_failpoint_fires_before_delivery(
    rigged: Callable[[FailpointConfig], Failpoints],
) -> None:
    """The reply and the delivery are both written in the next loop iteration, in the order they were queued."""

    async def scenario() -> list[str]:
        loop, written = asyncio.get_running_loop(), list[str]()
        rig = rigged(FailpointConfig(NodeCrashPoint.REPLIED))
        for event in events_of(ONE)[:6]:
            rig(event)
        await asyncio.sleep(0)  # the votes came in an earlier pass
        rig._on_point = lambda point, txid: written.append("killed")  # type: ignore[method-assign]
        loop.call_soon(written.append, "reply")
        rig(Delivering(ONE, "a", Verdict.COMMIT))
        loop.call_soon(written.append, "delivery")
        await asyncio.sleep(0)
        return written

    assert asyncio.run(scenario()) == ["reply", "killed", "delivery"]


def test_only_first_node_at_failpoint_dies(rigged: Callable[[FailpointConfig], Failpoints], tmp_path: Path) -> None:
    assert try_claim(tmp_path, CrashPointHit("n2", OTHER))
    rig = rigged(FailpointConfig(NodeCrashPoint.SUBMITTED))
    for event in events_of(ONE)[:1]:
        rig(event)
    assert read_claim(tmp_path) == CrashPointHit("n2", OTHER)
    clear_claim(tmp_path)
    rig(Submitting(OTHER, ("a",)))  # the node has disarmed the failpoint
    assert read_claim(tmp_path) is None


def test_clock_offset_is_applied(rigged: Callable[[FailpointConfig], Failpoints]) -> None:
    assert rigged(FailpointConfig(clock_ms=-5)).wall_ms(1000) == 995


def test_fsync_delay_is_applied(
    rigged: Callable[[FailpointConfig], Failpoints], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []
    monkeypatch.setattr(
        failpoints, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept))
    )  # patching time.sleep itself would affect other threads
    with (tmp_path / "journal").open("wb") as file:
        SlowJournalDisk(rigged(FailpointConfig()).sync_delay_s).sync(file.fileno())
        SlowJournalDisk(rigged(FailpointConfig(sync_ms=100)).sync_delay_s).sync(file.fileno())
    assert slept == [0.1]


def test_last_three_crash_points_follow_the_commit() -> None:
    assert [point.is_after_commit for point in NodeCrashPoint] == [False] * 2 + [True] * 3

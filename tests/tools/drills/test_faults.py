"""Each fault affects and heals only its target node or participant."""

import asyncio
from collections.abc import Sequence
from functools import partial

import pytest

from raftcoord.errors import ConfigError
from raftcoord.tools.drills.catalog import DRILLS, get_drill
from raftcoord.tools.drills.faults import nodes
from raftcoord.tools.drills.faults.nodes import (
    kill,
    kill_all,
    kill_coordinator,
    kill_follower,
    kill_leader,
    kill_node,
    kill_participant,
    pause_follower,
    pause_leader,
    pause_participant,
    wipe_node,
)
from raftcoord.tools.drills.faults.record import FaultAction, FaultStep, Leader, PromiseBroken
from raftcoord.tools.drills.faults.table import FAULTS


class FakeCluster:
    """A fake cluster that records actions. n2 is the leader in term 7, and n3 is the busiest node."""

    def __init__(self) -> None:
        self.nodes: Sequence[str] = ("n1", "n2", "n3")
        self.up = self.nodes
        self.participants: Sequence[str] = ("bank-home", "banks-1")
        self.done: list[str] = []
        self.leads = Leader("n2", 7)
        self.refusing = "n1"
        self.partakes = True

    def choose(self, names: Sequence[str]) -> str:
        return names[-1]

    def choose_participant(self) -> str:
        return self.choose(self.participants)

    async def find_leader(self) -> Leader:
        return self.leads

    async def find_busiest_node(self) -> str:
        return "n3"

    async def kill(self, name: str) -> None:
        self.done.append(f"kill {name}")

    async def start(self, name: str) -> None:
        self.done.append(f"start {name}")

    async def pause(self, name: str) -> None:
        self.done.append(f"pause {name}")

    async def resume(self, name: str) -> None:
        self.done.append(f"resume {name}")

    async def wipe(self, name: str) -> None:
        self.done.append(f"wipe {name}")

    async def wait_for_refusal(self, name: str) -> str:
        return self.refusing

    async def wait_until_active(self, name: str) -> bool:
        return self.partakes

    async def change_members(self, step: str, name: str) -> bool:
        self.done.append(f"{step} {name}")
        return True


def run_fault(fault: FaultAction) -> tuple[FaultStep, str, list[str]]:
    async def scenario() -> tuple[FaultStep, str, list[str]]:
        target = FakeCluster()
        steps = fault(target)  # type: ignore[arg-type]
        injected, healed = [step async for step in steps]
        return injected, healed.what, target.done

    return asyncio.run(scenario())


@pytest.fixture(autouse=True)
def at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(nodes, "LEADER_STABLE_S", 0.0)


@pytest.mark.parametrize(
    ("fault", "done"),
    [
        (kill_leader, ["kill n2", "start n2"]),
        (kill_follower, ["kill n3", "start n3"]),
        (kill_coordinator, ["kill n3", "start n3"]),
        (kill_node, ["kill n3", "start n3"]),
        (kill_all, ["kill n1", "kill n2", "kill n3", "start n1", "start n2", "start n3"]),
        (pause_leader, ["pause n2", "resume n2"]),
        (pause_follower, ["pause n3", "resume n3"]),
        (wipe_node, ["kill n3", "wipe n3", "start n3", "replace n3"]),
        (pause_participant, ["pause banks-1", "resume banks-1"]),
        (kill_participant, ["kill banks-1", "start banks-1"]),
        (partial(kill, name="bank-home"), ["kill bank-home", "start bank-home"]),
    ],
)
def test_fault_heals_only_its_target(fault: FaultAction, done: list[str]) -> None:
    injected, healed, recorded = run_fault(fault)
    assert recorded == done
    assert injected.what
    assert healed


def test_fault_targets_only_running_nodes() -> None:
    async def scenario() -> list[str]:
        target = FakeCluster()
        target.up = ("n1", "n2")
        for fault in (kill_follower, kill_all):
            _ = [step async for step in fault(target)]  # type: ignore[arg-type]
        return target.done

    assert asyncio.run(scenario()) == ["kill n1", "start n1", "kill n1", "kill n2", "start n1", "start n2"]


def violation_on_heal(fault: FaultAction, **meanwhile: object) -> PromiseBroken:
    """Inject a fault, change the fake cluster's attributes, and return the violation raised by healing."""

    async def scenario() -> PromiseBroken:
        target = FakeCluster()
        steps = fault(target)  # type: ignore[arg-type]
        await anext(steps)
        vars(target).update(meanwhile)
        with pytest.raises(PromiseBroken) as caught:
            await anext(steps)
        return caught.value

    return asyncio.run(scenario())


@pytest.mark.parametrize("leader", [Leader("n2", 8), Leader("n3", 8)])
def test_paused_follower_deposing_leader_is_violation(leader: Leader) -> None:
    error = violation_on_heal(pause_follower, leads=leader)
    assert error.kind == "deposed"
    assert f"{leader.name} leads in term 8" in str(error)


def test_wiped_node_must_be_refused_then_rejoin() -> None:
    assert violation_on_heal(wipe_node, refusing="").kind == "not refused"
    assert violation_on_heal(wipe_node, partakes=False).kind == "not back"


def test_only_leader_faults_report_deposed_leader() -> None:
    deposed = {fault: run_fault(fault)[0].deposed for fault in (kill_leader, pause_leader, kill_follower, kill_all)}
    assert deposed == {
        kill_leader: Leader("n2", 7),
        pause_leader: Leader("n2", 7),
        kill_follower: None,
        kill_all: None,
    }


def test_catalog_contains_core_drills() -> None:
    named = {"kill-leader", "kill-follower", "kill-all", "pause-leader", "kill-participant", "kill-coordinator"}
    assert named | {"pause-follower", "wipe-node"} <= DRILLS.keys()
    assert all(name == drill.name and drill.summary for name, drill in DRILLS.items())


def test_each_injection_creates_new_generator() -> None:
    for fault in FAULTS.values():
        assert fault.act(FakeCluster()) is not fault.act(FakeCluster())  # type: ignore[arg-type]


def test_rounds_drill_kills_leader_every_other_round() -> None:
    drill = DRILLS["rounds-kill-node"]
    assert [fault.act for fault in drill.all_faults] == [kill_leader, kill_node]
    assert drill.rounds == 50


def test_unknown_drill_error_suggests_similar_name() -> None:
    with pytest.raises(ConfigError, match="'kill-everything'; did you mean"):
        get_drill("kill-everything")


def test_every_fault_is_described_and_used() -> None:
    assert all(name == fault.name and fault.what for name, fault in FAULTS.items())
    assert {name for drill in DRILLS.values() for name in drill.faults} == FAULTS.keys()

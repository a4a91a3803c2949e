"""Nodes and participants are killed, paused, restarted, wiped, and removed from the cluster."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Literal

from raftcoord.tools.drills.faults.record import Act, FaultStep, FaultSteps, Leader, PromiseBroken

if TYPE_CHECKING:
    from raftcoord.tools.drills.cluster import DrillCluster

STEADY_S: Final = 1.5
"""How long the leader must keep its term after a follower has returned (seconds): longer than an election takes."""

STOP_S: Final = 5.0
"""How long a node may take to end after SIGTERM (seconds)."""

_CRASH_EVERY_S: Final = (0.05, 0.6)
"""Pause between two crashes of a storm (seconds). A node needs about half a second until it serves."""


def choose_follower(cluster: DrillCluster, leader: Leader) -> str:
    """A running follower; the leader if no other node runs."""
    return cluster.choose([name for name in cluster.up if name != leader.name] or cluster.up)


async def follower(cluster: DrillCluster) -> str:
    """The same under the current leader."""
    return choose_follower(cluster, await cluster.leader())


def _kill(which: Literal["node", "leader", "follower", "coordinator"]) -> Act:
    async def kill_one(cluster: DrillCluster) -> FaultSteps:
        leader = await cluster.leader()
        match which:
            case "node":
                name = cluster.choose(cluster.up)
            case "leader":
                name = leader.name
            case "follower":
                name = choose_follower(cluster, leader)
            case "coordinator":
                name = await cluster.busiest_node()
        await cluster.kill(name)
        if name == leader.name:
            yield FaultStep(f"kill -9 of {name}, the leader of term {leader.term}", leader)
        else:
            yield FaultStep(f"kill -9 of {name}, a follower")
        await cluster.start(name)
        yield FaultStep(f"{name} started again")

    return kill_one


kill_node: Final = _kill("node")
kill_leader: Final = _kill("leader")
kill_follower: Final = _kill("follower")
kill_coordinator: Final = _kill("coordinator")
"""The node that coordinates the most transactions: it leaves participants and clients in doubt."""


async def kill_all(cluster: DrillCluster) -> FaultSteps:
    """Only what is on the disks is left."""
    names = tuple(cluster.up)
    await asyncio.gather(*map(cluster.kill, names))
    yield FaultStep(f"kill -9 of all {len(names)} nodes at once")
    await asyncio.gather(*map(cluster.start, names))
    yield FaultStep(f"all {len(names)} nodes started again")


async def kill_majority(cluster: DrillCluster) -> FaultSteps:
    """The remaining nodes must not decide anything."""
    names = cluster.rng.sample(list(cluster.up), len(cluster.nodes) // 2 + 1)
    await asyncio.gather(*map(cluster.kill, names))
    if alone := [name for name in cluster.up if await cluster.decides(name)]:
        raise PromiseBroken("acknowledged alone", f"{alone[0]} has no majority, and has acknowledged a COMMIT")
    yield FaultStep(f"kill -9 of {len(names)} nodes of {len(cluster.nodes)}; the rest decides nothing")
    await asyncio.gather(*map(cluster.start, names))
    yield FaultStep(f"{', '.join(sorted(names))} started again")


async def crash_repeatedly(cluster: DrillCluster) -> FaultSteps:
    """kill -9 of one node after another, often before it serves, as under a supervisor that restarts at once."""
    over, crashes = asyncio.Event(), 0

    async def storm() -> None:
        nonlocal crashes
        while not over.is_set():
            name = cluster.choose(cluster.nodes)
            await cluster.kill(name)
            await cluster.start(name, wait_ready=False)
            crashes += 1
            await asyncio.sleep(cluster.rng.uniform(*_CRASH_EVERY_S))

    storming = asyncio.create_task(storm())
    try:
        yield FaultStep("kill -9 of one node after another, each started again at once")
    finally:
        over.set()
        await storming
    for name in cluster.nodes:
        await cluster.kill(name)  # it may still be starting
        await cluster.start(name)
    yield FaultStep(f"after {crashes} crashes every node was started again")


# -- pauses -----------------------------------------------------------------------------------------------------------


async def pause_leader(cluster: DrillCluster) -> FaultSteps:
    """SIGSTOP for longer than an election takes: when it continues, it still acts as leader at first."""
    leader = await cluster.leader()
    await cluster.pause(leader.name)
    yield FaultStep(f"{leader.name}, the leader of term {leader.term}, paused", leader)
    await cluster.resume(leader.name)
    yield FaultStep(f"{leader.name} continues")


async def pause_follower(cluster: DrillCluster) -> FaultSteps:
    """SIGSTOP for many election timeouts: when it continues, it must not depose the leader (hazard H12)."""
    before = await cluster.leader()
    name = choose_follower(cluster, before)
    await cluster.pause(name)
    yield FaultStep(f"{name}, a follower in term {before.term}, paused")
    await cluster.resume(name)
    await asyncio.sleep(STEADY_S)
    await must_still_lead(cluster, before, f"{name} continued after a pause")
    yield FaultStep(f"{name} continues; {before.name} leads as before, in term {before.term}")


async def must_still_lead(cluster: DrillCluster, before: Leader, after: str) -> None:
    """Raise PromiseBroken if ``before`` was deposed. ``after``: what happened in between."""
    leader = await cluster.leader()
    if leader != before:
        raise PromiseBroken(
            "deposed",
            f"{after}, and {before.name}, which led in term {before.term}, was deposed: "
            f"{leader.name} leads in term {leader.term}",
        )


# -- restarts and members ---------------------------------------------------------------------------------------------


async def restart_in_turn(cluster: DrillCluster) -> FaultSteps:
    """SIGTERM and start of each node, the leader last, as in an upgrade.

    The next one waits until the node takes part again.
    """
    leader = await cluster.leader()
    names = sorted(cluster.up, key=lambda name: name == leader.name)
    await _stop(cluster, names[0])
    yield FaultStep(f"SIGTERM of {names[0]}, and then of each other node in turn, the leader last")
    await cluster.start(names[0])
    for name, before in zip(names[1:], names, strict=False):
        await _must_take_part(cluster, before, "restarted")
        await _stop(cluster, name)
        await cluster.start(name)
    await _must_take_part(cluster, names[-1], "restarted")
    yield FaultStep(f"all {len(names)} nodes were restarted, and take part")


async def _stop(cluster: DrillCluster, name: str) -> None:
    took_s = await cluster.stop(name)
    if took_s > STOP_S:
        raise PromiseBroken(
            "did not stop", f"{name} did not end within {STOP_S:g} s of SIGTERM; it took {took_s:.1f} s"
        )


async def _must_take_part(cluster: DrillCluster, name: str, after: str) -> None:
    if not await cluster.takes_part(name):
        raise PromiseBroken("not back", f"{name} was {after}, and does not take part")


async def wipe_node(cluster: DrillCluster) -> FaultSteps:
    """A follower loses its data directory.

    The others must refuse the new node until it has replaced the old one (hazard H16).
    """
    leader = await cluster.leader()
    name = choose_follower(cluster, leader)
    await _start_without_data(cluster, name)
    what = f"kill -9 of {name}, a follower; its data directory deleted, and it was started without it"
    yield FaultStep(what, leader if name == leader.name else None)
    refusing = await replace_lost(cluster, name)
    yield FaultStep(f"{name} was refused by {refusing}, replaced, and takes part")


async def _start_without_data(cluster: DrillCluster, name: str) -> None:
    await cluster.kill(name)
    await cluster.wipe(name)
    await cluster.start(name)


async def _must_be_refused(cluster: DrillCluster, name: str) -> str:
    """The node that refuses ``name``, which was started without its data."""
    refusing = await cluster.refused_by(name)
    if not refusing:
        raise PromiseBroken("not refused", f"{name} was wiped, and no node refused it under its old name")
    return refusing


async def replace_lost(cluster: DrillCluster, name: str) -> str:
    """Replace node ``name``, which was started without its data. Returns the node that refused it before."""
    refusing = await _must_be_refused(cluster, name)
    await cluster.change_members("replace", name)
    await _must_take_part(cluster, name, "replaced")
    return refusing


async def change_members(cluster: DrillCluster) -> FaultSteps:
    """A follower is removed and added again. Another node is killed during each change."""
    name = await follower(cluster)
    killed = await _change_with_kill(cluster, "remove", name)
    yield FaultStep(f"{name} removed from the cluster, during a kill -9 of {killed}")
    killed = await _change_with_kill(cluster, "add", name)
    await _must_take_part(cluster, name, "added again")
    yield FaultStep(f"{name} added again, during a kill -9 of {killed}; it takes part")


async def replace_member(cluster: DrillCluster) -> FaultSteps:
    """A follower loses its data, and another node is killed while it is replaced."""
    name = await follower(cluster)
    await _start_without_data(cluster, name)
    yield FaultStep(f"{name}, a follower, has lost its data")
    await _must_be_refused(cluster, name)
    killed = await _change_with_kill(cluster, "replace", name)
    await _must_take_part(cluster, name, "replaced")
    yield FaultStep(f"{name} replaced, during a kill -9 of {killed}; it takes part")


async def _change_with_kill(cluster: DrillCluster, step: str, name: str) -> str:
    """Returns the node that was killed. The request is repeated until a leader confirms it, which is safe."""
    changing = asyncio.create_task(cluster.change_members(step, name))
    try:
        await asyncio.sleep(cluster.rng.uniform(0.0, 0.02))
        victim = cluster.choose([other for other in cluster.up if other != name])
        await cluster.kill(victim)
        await cluster.start(victim)
        if not await changing:
            raise PromiseBroken("members not changed", f"no node could {step} {name}, although all nodes run")
    finally:
        changing.cancel()
    return victim


# -- participants -----------------------------------------------------------------------------------------------------


def kill_participant(cluster: DrillCluster) -> FaultSteps:
    """Its prepared branches must survive and get their outcome."""
    return kill(cluster, cluster.choose(tuple(cluster.participants)))


def pause_participant(cluster: DrillCluster) -> FaultSteps:
    """SIGSTOP: its branches stay prepared, and new transactions with it are aborted after their timeout."""
    return pause(cluster, cluster.choose(tuple(cluster.participants)))


# -- a process by its name --------------------------------------------------------------------------------------------


async def kill(cluster: DrillCluster, name: str) -> FaultSteps:
    """``name``: of a node, of a participant's process, or "resolver"."""
    await cluster.kill(name)
    yield FaultStep(f"kill -9 of {_called(cluster, name)}")
    await cluster.start(name)
    yield FaultStep(f"{_called(cluster, name)} started again")


async def pause(cluster: DrillCluster, name: str) -> FaultSteps:
    """SIGSTOP and SIGCONT. ``name``: as for ``kill``."""
    await cluster.pause(name)
    yield FaultStep(f"{_called(cluster, name)} paused")
    await cluster.resume(name)
    yield FaultStep(f"{_called(cluster, name)} continues")


def _called(cluster: DrillCluster, name: str) -> str:
    if name in cluster.participants:
        return f"the participant {name}"
    return "the resolver" if name == "resolver" else name

"""The host loop with three in-process nodes, real node.db files and loopback sockets."""

import asyncio
import inspect
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import msgpack
import pytest

from raftcoord import limits
from raftcoord.consensus import snapshot_transfer
from raftcoord.consensus.consensus import Consensus
from raftcoord.consensus.founding import Founding
from raftcoord.consensus.pysyncobj import raft
from raftcoord.consensus.sync_thread import FAST_SYNC_S_MAX, SyncThread
from raftcoord.consensus.wire import size_of
from raftcoord.core.commands import encode_command
from raftcoord.core.tables.cluster_id import ClusterIdTable, SetClusterId
from raftcoord.core.tables.decisions import Complete, Decide, DecideResult
from raftcoord.core.tables.table import ApplyResult
from raftcoord.errors import (
    ConfigError,
    CorruptionError,
    Halt,
    NotKnown,
    RaftcoordError,
    RemoteProtocolError,
    StorageError,
    Unavailable,
)
from raftcoord.limits import NodeBounds
from raftcoord.storage import node_db
from raftcoord.storage.node_db import NodeDb
from raftcoord.telemetry import events
from raftcoord.types import NodeName, State, TxId, Verdict
from tests.consensus.cluster import PATIENCE_S, Cluster, HeldRunner, config_in
from tests.support.ports import CLOSED_PORT
from tests.support.until import async_until

Test = Callable[[Cluster], Coroutine[Any, Any, None]]


def run(directory: Path, test: Test, nodes: int = 3, start: bool = True, bounds: NodeBounds = NodeBounds()) -> None:
    """Run ``test`` with a cluster, of which every node is started."""

    async def within() -> None:
        async with Cluster(config_in(directory, nodes), bounds) as cluster:
            if start:
                await cluster.start()
            await test(cluster)

    asyncio.run(within())


def test_slow_ledger_write_does_not_move_log_syncs_to_thread() -> None:
    """Otherwise each ledger write would move later syncs to the thread, where they are slower and would stay."""

    async def test() -> None:
        thread = SyncThread("test")
        thread.run_timed(lambda: None)
        stored = asyncio.Event()
        thread.run(lambda: time.sleep(2 * FAST_SYNC_S_MAX), lambda result, error: stored.set())
        await stored.wait()
        assert thread.can_sync_inline
        thread.run_timed(lambda: time.sleep(2 * FAST_SYNC_S_MAX))
        assert not thread.can_sync_inline
        thread.close()

    asyncio.run(test())


# -- agreeing ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_decision_is_replicated_to_all_nodes(nodes: int, tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        txids = [await cluster.decided(name, verdict) for name in cluster.names for verdict in Verdict]
        await cluster.agreed()
        for node in cluster.nodes.values():
            assert [node.ledger.state(txid) for txid in txids] == [State.ABORTED, State.COMMITTED] * nodes
            assert node.status.leader == leader
            assert node.is_leader == (node.status.position().role == "leader") == (node.status.leader == node._name)
            assert (
                node.status.position().log_first
                <= node.applied_index
                == node.status.position().commit_index
                == node.status.position().log_last
            )
            assert node.applied_term == node.term
        assert cluster.halted == []

    run(tmp_path, test, nodes)


def test_observer_receives_leader_and_decision_events(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        seen: list[Any] = []
        for node in cluster.nodes.values():
            node.events.attach(seen.append)
        leader = await cluster.leader()
        await async_until(
            lambda: events.LeaderChanged(NodeName(leader), cluster.nodes[leader].term) in seen, "the leader"
        )
        follower = (await cluster.followers())[0]
        seen.clear()
        await cluster.decided(follower)
        await async_until(lambda: cluster.nodes[leader].applied_index == cluster.nodes[follower].applied_index, "both")
        kinds = [type(event) for event in seen]
        assert kinds.count(events.Proposed) == 1
        assert events.Synced in kinds[kinds.index(events.Proposed) :]
        assert events.Applied in kinds[kinds.index(events.Synced) :]
        assert {events.Sending, events.MessageReceived, events.Turning, events.Turned, events.Applying} <= set(kinds)

    run(tmp_path, test)


def test_racing_verdicts_have_one_outcome(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.leader()
        for _ in range(10):
            txid = TxId.new()
            racing = [cluster.decide(name, verdict, txid) for name in cluster.names for verdict in Verdict]
            answers = await asyncio.gather(*racing)
            assert len({answer.decision for answer in answers}) == 1
            assert sum(answer.first for answer in answers) == 1

    run(tmp_path, test)


def test_barrier_sees_decisions_from_other_nodes(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        loop = asyncio.get_running_loop()
        for follower in await cluster.followers():
            txid = await cluster.decided(leader)
            reached: asyncio.Future[Any] = loop.create_future()
            cluster.nodes[follower].barrier(loop.time() + 30, reached.set_result)
            term, index = await reached
            assert cluster.nodes[follower].ledger.state(txid) is State.COMMITTED
            assert (term, index) <= (cluster.nodes[follower].applied_term, cluster.nodes[follower].applied_index)

    run(tmp_path, test)


def test_leader_and_cluster_id_reach_all_nodes(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        heard: list[Any] = []
        for name, node in cluster.nodes.items():
            node.listeners.on_leader_change.append(lambda name=name: heard.append(name))
        leader = await cluster.leader()
        assert await cluster.propose(leader, SetClusterId("00112233aabbccdd")) == ApplyResult(True)
        assert await cluster.propose(leader, SetClusterId("ffffffffffffffff")) == ApplyResult(False)
        ledgers = [node.ledger for node in cluster.nodes.values()]
        await async_until(lambda: {each.cluster for each in ledgers} == {"00112233aabbccdd"}, "the id, everywhere")
        assert set(heard) == set(cluster.names)

    run(tmp_path, test)


def test_node_reports_status_of_its_peers(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        await cluster.agreed()
        gone = (await cluster.followers())[0]
        await cluster.stop(gone)
        node = cluster.nodes[leader]
        await async_until(lambda: not node.status.peers_status()[gone]["up"], "the link to be down")
        status = node.status.peers_status()
        other = next(name for name in cluster.nodes if name != leader)
        assert set(status) == set(cluster.names) - {leader}
        assert (status[other]["up"], status[other]["why"]) == (True, "")
        assert status[gone]["why"]
        await async_until(
            lambda: node.status.peers_status()[other]["match"] == node.status.position().log_last,
            "the other to catch up",
        )
        assert cluster.nodes[other].status.peers_status()[leader]["match"] is None
        assert node.status.clock_offsets()[gone] is None
        assert abs(node.status.clock_offsets()[other] or 0) < 60_000

    run(tmp_path, test)


def test_frozen_peer_has_no_clock_offset(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        node, (still, other) = cluster.nodes[leader], await cluster.followers()
        await async_until(lambda: None not in node.status.clock_offsets().values(), "both clocks to be heard")
        await async_until(lambda: not cluster.nodes[still]._host.busy, "a moment without a sync")
        cluster.nodes[still]._host.running = False  # as SIGSTOP: the kernel keeps its sockets
        await async_until(lambda: node.status.clock_offsets()[NodeName(still)] is None, "its clock to be forgotten")
        assert node.status.peers_status()[NodeName(still)]["up"]
        assert node.status.clock_offsets()[NodeName(other)] is not None
        cluster.nodes[still]._host.running = True
        cluster.nodes[still]._host.on_timer()
        await async_until(
            lambda: node.status.clock_offsets()[NodeName(still)] is not None, "its clock to be heard again"
        )

    run(tmp_path, test)


def test_follower_of_five_knows_every_clock(tmp_path: Path) -> None:
    """It needs a majority of them to bind a key."""

    async def test(cluster: Cluster) -> None:
        await cluster.leader()
        follower = cluster.nodes[(await cluster.followers())[0]]
        await async_until(lambda: None not in follower.status.clock_offsets().values(), "all clocks to be heard")
        assert len(follower.status.clock_offsets()) == 4

    run(tmp_path, test, nodes=5)


def test_leader_clock_jump_shifts_all_offsets(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        node = cluster.nodes[await cluster.leader()]
        await async_until(lambda: None not in node.status.clock_offsets().values(), "both clocks to be heard")
        node.peers._env = replace(node.peers._env, wall_ms=lambda: (time.time_ns() // 1_000_000) + 172_800_000)
        offsets = node.status.clock_offsets().values()  # nothing was heard in between
        assert all(offset is not None and abs(offset + 172_800_000) < 60_000 for offset in offsets)

    run(tmp_path, test)


# -- the one rule -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("nodes", "role"), [(1, "leader"), (3, "follower")])
def test_leader_reports_its_hanging_disk(
    tmp_path: Path, nodes: int, role: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("raftcoord.consensus.host.HANG_S", 0.2)

    async def test(cluster: Cluster) -> None:
        runners = {name: HeldRunner() for name in cluster.names}
        for name, runner in runners.items():
            await cluster.start(name, runner=runner)
        name = await cluster.leader()
        node, runner = cluster.nodes[name], runners[name]
        runner.held = True
        cluster.decide(name)
        await async_until(lambda: node.status.disk_hang_s, "the hang to be noticed")
        assert node.status.position().role == role
        await async_until(lambda: node.status.leader == (name if nodes == 1 else None), "the others to elect a leader")
        runner.held = False
        runner.release()
        await async_until(lambda: node.status.leader and not node.status.disk_hang_s, "the node to resume")
        assert caplog.text.count("disk hangs") == caplog.text.count("disk responds again") == 1

    run(tmp_path, test, nodes, start=False)


@pytest.mark.parametrize("later_hang", [False, True], ids=["all at once", "the successor later"])
def test_hanging_node_accepts_submits_while_no_other_node_leads(
    tmp_path: Path, later_hang: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No other node could take a submit, so a refusal would only waste its time. Clients read the status first."""
    monkeypatch.setattr("raftcoord.consensus.host.HANG_S", 0.2)

    async def test(cluster: Cluster) -> None:
        runners = {name: HeldRunner() for name in cluster.names}
        for name, runner in runners.items():
            await cluster.start(name, runner=runner)
        first = await cluster.leader()
        node = cluster.nodes[first]
        try:
            if later_hang:
                runners[first].held = True
                cluster.decide(first)
                await async_until(lambda: node.status.leader is None, "the others to elect a leader")
            for runner in runners.values():
                runner.held = True
            cluster.decide(await cluster.leader_but(first) if later_hang else first)
            await async_until(
                lambda: node.status.disk_hang_s and node.status.leader == first, "the node to accept submits"
            )
            assert (node.status.position().role, node.status.position().leader) == ("follower", first)
        finally:
            for runner in runners.values():
                runner.held = False
                runner.release()

    run(tmp_path, test, start=False)


def test_nothing_is_acknowledged_before_sync(tmp_path: Path) -> None:
    """While the followers' syncs are held, only the leader has the entry on disk, which is not a majority."""

    async def test(cluster: Cluster) -> None:
        runners = {name: HeldRunner() for name in cluster.names}
        for name, runner in runners.items():
            await cluster.start(name, runner=runner)
        leader = await cluster.leader()
        await cluster.decided(leader)
        followers = await cluster.followers()
        for name in followers:
            runners[name].held = True
        answer = cluster.decide(leader)
        await async_until(lambda: all(runners[name].waiting for name in followers), "entries that wait for a sync")
        assert cluster.nodes[leader].status.position().log_last > cluster.nodes[leader].status.position().commit_index
        assert not answer.done()
        runners[followers[0]].held = False
        runners[followers[0]].release()
        assert (await answer).first

    run(tmp_path, test, start=False)


def test_leader_counts_only_its_synced_entries(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        runner = HeldRunner()
        await cluster.start(runner=runner)
        await cluster.leader()
        await cluster.decided("n1")
        runner.held = True
        answer = cluster.decide("n1")
        await async_until(lambda: runner.waiting, "the sync")
        assert not answer.done()
        assert cluster.nodes["n1"].status.position().commit_index < cluster.nodes["n1"].status.position().log_last
        runner.held = False
        runner.release()
        assert (await answer).first

    run(tmp_path, test, nodes=1, start=False)


def test_proposals_made_during_sync_are_batched_into_one_entry(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        runner = HeldRunner()
        await cluster.start(runner=runner)
        await cluster.leader()
        await cluster.decided("n1")
        runner.held = True
        first = cluster.decide("n1")
        await async_until(lambda: runner.waiting, "the first sync")
        before = cluster.nodes["n1"].status.position().log_last
        rest = [cluster.decide("n1") for _ in range(50)]
        runner.held = False
        runner.release()
        await asyncio.gather(first, *rest)
        assert cluster.nodes["n1"].status.position().log_last == before + 1, "fifty proposals, one entry, one sync"

    run(tmp_path, test, nodes=1, start=False)


# -- coming back ------------------------------------------------------------------------------------------------------


def test_decisions_survive_full_cluster_restart(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        txids = [await cluster.decided(name) for name in cluster.names for _ in range(3)]
        assert await cluster.propose("n1", Complete(((txids[0], ("a",)),))) == ApplyResult(True)
        term = cluster.nodes["n1"].term
        await cluster.stop()
        await cluster.start()
        late = [await cluster.decide("n2", Verdict.ABORT, txid) for txid in txids]
        assert {(answer.state, answer.first) for answer in late} == {(State.COMMITTED, False)}
        await cluster.agreed()
        assert cluster.nodes["n1"].term > term
        for node in cluster.nodes.values():
            assert node.ledger.open_count == len(txids) - 1

    run(tmp_path, test)


def test_new_leader_is_elected_when_leader_stops(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        txid = await cluster.decided(leader)
        asked = (await cluster.followers())[0]
        pending = cluster.decide(asked)
        await cluster.stop(leader)
        assert isinstance(await pending, DecideResult)
        assert (await cluster.decide(asked, Verdict.ABORT, txid)).state is State.COMMITTED
        await cluster.start(leader)
        await cluster.agreed()
        assert cluster.nodes[leader].ledger.state(txid) is State.COMMITTED

    run(tmp_path, test)


def test_lagging_follower_receives_snapshot(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        behind = (await cluster.followers())[0]
        before = await cluster.decided(behind)
        await cluster.agreed()
        last = cluster.nodes[behind].status.position().log_last
        await cluster.stop(behind)
        missed = [await cluster.decided(leader) for _ in range(12)]
        await async_until(lambda: cluster.nodes[leader].status.position().log_first > last, "the log to be cut")
        await cluster.start(behind)
        await cluster.agreed()
        node = cluster.nodes[behind]
        assert node.status.position().log_first > last, "it was told by the log, not by a copy"
        assert {node.ledger.state(txid) for txid in (before, *missed)} == {State.COMMITTED}
        after = await cluster.decided(behind)
        await async_until(
            lambda: all(map(cluster.dbs[behind].decision, (before, *missed, after))), "it to be stored there"
        )
        assert sorted(path.name for path in (tmp_path / behind).glob("*.tmp")) == []
        await cluster.stop(behind)
        await cluster.start(behind)
        await cluster.agreed()
        assert cluster.halted == []

    run(tmp_path, test, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=2, copy_chunk_bytes=1000))


@pytest.mark.parametrize("short", ["the leader", "the follower"])
def test_snapshot_without_space_is_skipped_and_logged_once(
    short: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    tries: list[str] = []
    module = node_db if short == "the leader" else snapshot_transfer
    check = module.check_free_space

    def no_room(directory: Path, needed: int, what: str) -> None:
        tries.append(what)
        check(directory, 1 << 60, what)

    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        behind = (await cluster.followers())[0]
        await cluster.agreed()
        last = cluster.nodes[behind].status.position().log_last
        await cluster.stop(behind)
        for _ in range(12):
            await cluster.decided(leader)
        await async_until(lambda: cluster.nodes[leader].status.position().log_first > last, "the log's compaction")
        monkeypatch.setattr(module, "check_free_space", no_room)
        await cluster.start(behind)
        await async_until(lambda: len(tries) >= 4, "the fourth try")
        said = [record.getMessage() for record in caplog.records if "failed" in record.getMessage()]
        # A busy machine may elect another leader meanwhile, or lose the link: that is another line. The same
        # one comes once.
        of_room = [line for line in said if "are free; free some" in line]
        assert len(of_room) >= 1
        assert len({line.split(":")[0] for line in of_room}) == len(of_room), "a leader said it again"
        monkeypatch.setattr(module, "check_free_space", check)
        await cluster.agreed()
        assert cluster.halted == []

    run(tmp_path, test, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=2, copy_retry_ms_min=1))


def test_interrupted_snapshot_transfer_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[Path] = []
    sound = NodeDb.snapshot_to

    def failing_once(self: NodeDb, path: Path) -> Any:
        attempts.append(path)
        if len(attempts) == 1:
            raise StorageError("no room for a copy")
        return sound(self, path)

    monkeypatch.setattr(NodeDb, "snapshot_to", failing_once)

    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        behind = (await cluster.followers())[0]
        await cluster.agreed()
        last = cluster.nodes[behind].status.position().log_last
        await cluster.stop(behind)
        for _ in range(12):
            await cluster.decided(leader)
        await async_until(lambda: cluster.nodes[leader].status.position().log_first > last, "the log to be cut")
        await cluster.start(behind)
        await cluster.agreed()
        assert len(attempts) >= 2
        assert cluster.halted == []

    run(tmp_path, test, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=2, copy_retry_ms_min=10))


# -- when it must stop ------------------------------------------------------------------------------------------------


def test_failed_sync_halts_and_fails_pending_proposals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(cluster: Cluster) -> None:
        runner = HeldRunner()
        await cluster.start(runner=runner)
        await cluster.decided("n1")
        runner.held = True
        handed_over = cluster.decide("n1")
        await async_until(lambda: runner.waiting, "the sync")
        gathering = cluster.decide("n1")

        def full(*_: Any) -> None:
            raise StorageError("the disk is full; make room")

        monkeypatch.setattr(NodeDb, "write", full)
        runner.release()
        assert isinstance(await handed_over, NotKnown), "it is in the log, and perhaps on the disk"
        assert isinstance(await gathering, Unavailable)
        with pytest.raises(Unavailable, match="has stopped"):
            cluster.decide("n1")
        with pytest.raises(Unavailable, match="has stopped"):
            cluster.nodes["n1"].barrier(1.0, lambda _: None)
        await asyncio.sleep(0.05)
        assert [(name, str(error)) for name, error in cluster.halted] == [("n1", "the disk is full; make room")]
        assert runner.waiting == [], "a failed sync was tried again"

    run(tmp_path, test, nodes=1, start=False)


def test_cluster_continues_after_one_node_halts(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        await cluster.decided(leader)

        def full(*_: Any) -> None:
            raise StorageError("the disk is full; make room")

        cluster.dbs[leader].write = full  # type: ignore[method-assign]
        lost = cluster.decide(leader)
        assert isinstance(await lost, NotKnown | Unavailable), "by whether it was in the sync that failed"
        others = [name for name in cluster.names if name != leader]
        await cluster.stop(leader)
        assert isinstance(await cluster.decide(others[0]), DecideResult)
        assert [name for name, _ in cluster.halted] == [leader]

    run(tmp_path, test)


def test_proposal_deadline_holds_during_disk_stall(tmp_path: Path) -> None:
    """Found by the simulator: deadlines were not checked during a sync (H14)."""

    async def test(cluster: Cluster) -> None:
        runner = HeldRunner()
        await cluster.start(runner=runner)
        await cluster.leader()
        await cluster.decided("n1")
        runner.held = True
        handed_over = cluster.decide("n1", wait=0.2)
        await async_until(lambda: runner.waiting, "the sync that hangs")
        gathered = cluster.decide("n1", wait=0.2)
        assert isinstance(await asyncio.wait_for(handed_over, PATIENCE_S), NotKnown)
        assert isinstance(await asyncio.wait_for(gathered, PATIENCE_S), Unavailable)
        assert runner.waiting
        runner.held = False
        runner.release()
        assert isinstance(await cluster.decide("n1"), DecideResult)

    run(tmp_path, test, nodes=1, start=False)


def test_disk_stall_does_not_exhaust_memory(tmp_path: Path) -> None:
    """The leader keeps committing with the other nodes, and keeps sending entries to the stalled one."""

    def unread(node: Consensus) -> int:
        waiting = [inspect.getclosurevars(event).nonlocals.get("message") for event in node._host._inbox]
        return sum(size_of(message) for message in waiting if message is not None)

    async def test(cluster: Cluster) -> None:
        runner = HeldRunner()
        await cluster.start("n1", runner=runner)
        await cluster.start("n2", "n3")
        await cluster.leader()
        runner.held = True
        cluster.decide("n2")
        await async_until(lambda: runner.waiting, "the sync that hangs")
        await async_until(
            lambda: cluster.nodes["n2"].status.leader in ("n2", "n3"), "a leader whose disk does not hang"
        )
        for _ in range(100):
            await cluster.decided("n2")
        await async_until(lambda: cluster.nodes["n1"].inbox._unread_bytes > 3_000, "more entries than n1 may keep")
        assert 0 < unread(cluster.nodes["n1"]) < 3_000, "all but what came just before the disk hung"
        runner.held = False
        runner.release()
        await cluster.agreed()

    run(tmp_path, test, start=False, bounds=NodeBounds(unread_bytes_max=2_000))


def test_unexpected_error_halts_node(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.decided("n1")

        def broken() -> None:
            raise ZeroDivisionError("a bug")

        cluster.nodes["n1"].listeners.on_leader_change.append(broken)
        cluster.nodes["n1"].listeners._reported_leader = (None, 0)
        await async_until(lambda: cluster.halted, "the halt")
        [(_, error)] = cluster.halted
        assert isinstance(error, Halt)
        assert "ZeroDivisionError" in str(error)

    run(tmp_path, test, nodes=1)


def test_error_after_storing_members_halts_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the node would keep running without participating, unnoticed."""

    def broken(_: Founding) -> None:
        raise ZeroDivisionError("a bug")

    monkeypatch.setattr(Founding, "_on_founded", broken)

    async def test(cluster: Cluster) -> None:
        await async_until(lambda: cluster.halted, "the halt")
        [(_, error)] = cluster.halted
        assert "ZeroDivisionError" in str(error)

    run(tmp_path, test, nodes=1)


def test_stop_fails_all_pending_proposals(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.leader()
        alone = (await cluster.followers())[0]
        await cluster.stop(*(name for name in cluster.names if name != alone))
        await async_until(lambda: cluster.nodes[alone].status.leader is None, "the leader to be missed")
        waiting = cluster.decide(alone)
        await cluster.stop(alone)
        answer = await waiting
        assert isinstance(answer, Unavailable)
        assert isinstance(answer, RaftcoordError)

    run(tmp_path, test)


def request_removal(cluster: Cluster, node: str, name: str, within_s: float) -> asyncio.Future[Any]:
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Any] = loop.create_future()
    cluster.nodes[node].change_members("remove", NodeName(name), loop.time() + within_s, answer.set_result)
    return answer


@pytest.mark.parametrize("end", ["stop", "halt"])
def test_stop_fails_queued_membership_change(end: str, tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        node = cluster.nodes[leader]
        answer = request_removal(cluster, leader, follower, PATIENCE_S)
        if end == "halt":
            node._host.halt(Halt("something cannot be handled"))
        else:
            await cluster.stop(leader)
        assert "ask another one" in str(await asyncio.wait_for(answer, PATIENCE_S))
        assert isinstance(answer.result(), Unavailable)

    run(tmp_path, test)


def test_membership_change_times_out_during_disk_stall(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        runner = HeldRunner()
        await cluster.start("n1", runner=runner)
        await cluster.start("n2", "n3")
        await cluster.leader()
        runner.held = True
        cluster.decide("n2")
        await async_until(lambda: runner.waiting, "a sync that hangs")
        answer = await asyncio.wait_for(request_removal(cluster, "n1", "n2", 0.05), PATIENCE_S)
        assert isinstance(answer, Unavailable)
        assert "were not changed" in str(answer)

    run(tmp_path, test, start=False)


# -- who may come in --------------------------------------------------------------------------------------------------


def test_node_of_other_cluster_is_refused_with_reason(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.leader()
        stranger = (await cluster.followers())[0]
        await cluster.stop(stranger)
        nodes = tuple(replace(node, data_dir=tmp_path / "other" / node.name) for node in cluster.config.nodes)
        other = replace(cluster.config, cluster="other", nodes=nodes)
        await cluster.start(stranger, config=other)
        status = cluster.nodes[stranger].status.peers_status
        await async_until(
            lambda: all("belongs to another cluster" in link["why"] for link in status().values()), "the refusal"
        )
        assert not any(link["up"] for link in status().values())
        assert cluster.nodes[stranger].status.leader is None
        node = next(node for name, node in cluster.nodes.items() if name != stranger)
        assert not node.status.peers_status()[stranger]["up"]
        assert isinstance(await cluster.decide(next(n for n in cluster.nodes if n != stranger)), DecideResult)

    run(tmp_path, test)


def test_node_with_other_cluster_id_is_refused(tmp_path: Path) -> None:
    """cluster.yaml is the same, but the data directory comes from another cluster."""

    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        await cluster.propose(leader, SetClusterId("00112233aabbccdd"))
        await cluster.agreed()
        stranger = (await cluster.followers())[0]
        await async_until(lambda: cluster.nodes[stranger].ledger.cluster, "its id")
        await cluster.stop(stranger)
        (tmp_path / stranger).rename(tmp_path / "moved-away")
        await cluster.start(stranger)
        cluster.nodes[stranger].ledger[ClusterIdTable].cluster = "ffffffffffffffff"
        status = cluster.nodes[stranger].status.peers_status
        await async_until(lambda: any("another cluster" in link["why"] for link in status().values()), "the refusal")

    run(tmp_path, test)


def test_peer_port_in_use_raises_config_error(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        await cluster.start("n1")
        taken = cluster.config.node("n1").peer
        nodes = tuple(
            replace(node, peer=taken)
            if node.name == "n2"
            else replace(node, peer=cluster.config.node("n2").peer)
            if node.name == "n1"
            else node
            for node in cluster.config.nodes
        )
        with pytest.raises(ConfigError, match=str(taken.port)):
            await cluster.start("n2", config=replace(cluster.config, nodes=nodes))

    run(tmp_path, test, start=False)


def test_resent_proposals_are_split_into_frames(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All pending proposals go to the next leader at once. Exceeding one frame must not halt the node."""
    # An eighth of the usual: a leader that is busy with too many proposals is deposed.
    monkeypatch.setattr(limits, "PEER_FRAME_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(raft, "APPEND_BYTES_MAX", 1 << 18)

    async def test(cluster: Cluster) -> None:
        asked = (await cluster.followers())[0]
        command = Decide(TxId.new(), Verdict.ABORT, (), "x" * limits.REASON_LENGTH_MAX, "", 0)
        count = 3 * limits.PEER_FRAME_BYTES_MAX // 2 // len(encode_command(command))
        answers = [cluster.propose(asked, command._replace(txid=TxId.new()), wait=60.0) for _ in range(count)]
        assert {type(answer) for answer in await asyncio.gather(*answers)} == {DecideResult}
        assert cluster.halted == []

    run(tmp_path, test)


def test_second_snapshot_does_not_disturb_install(tmp_path: Path) -> None:
    """A new leader may start its own transfer, which would write to the same file."""

    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        behind, other = await cluster.followers()
        await cluster.agreed()
        last = cluster.nodes[behind].status.position().log_last
        await cluster.stop(behind)
        for _ in range(12):
            await cluster.decided(leader)
        await async_until(lambda: cluster.nodes[leader].status.position().log_first > last, "the log to be cut")
        runner = HeldRunner()
        await cluster.start(behind, runner=runner)
        node = cluster.nodes[behind]
        runner.held = True
        while not node._copy_installer.is_due:  # each sync that does not belong to it is let through
            await asyncio.sleep(0.001)
            if not node._copy_installer.is_due:
                runner.release()
        await async_until(lambda: runner.waiting, "the installation")
        path = tmp_path / behind / "copy-incoming.tmp"
        copy = path.read_bytes()
        with pytest.raises(Unavailable, match="already"):
            node.inbox.on_snapshot_request(
                cluster.config.node_id(other), "copy_begin", [99, 1, 1, 1, 1], lambda _: None
            )
        assert path.read_bytes() == copy
        runner.held = False
        runner.release()
        await cluster.agreed()
        assert node.status.position().log_first > last
        assert cluster.halted == []

    run(tmp_path, test, bounds=NodeBounds(log_tail_entries=2, log_compact_slack=2))


def test_snapshot_from_stale_leader_is_refused(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        follower = (await cluster.followers())[0]
        node, sender = cluster.nodes[follower], cluster.config.node_id(leader)
        before = node.applied_index
        answers: list[Any] = []
        node.inbox.on_snapshot_request(sender, "copy_begin", [node.term, 9, 0, 2, 1], answers.append)
        with pytest.raises(Unavailable, match="a former leader"):
            node.inbox.on_snapshot_request(sender, "copy_begin", [node.term - 1, 9, 0, 1, 1], answers.append)
        node.inbox.on_snapshot_request(sender, "copy_chunk", [0, b"x"], answers.append)  # that of the leader goes on
        assert answers == [True, True]
        assert node.applied_index == before

    run(tmp_path, test)


def send_fake_snapshot(cluster: Cluster, receiver: str, sender: str, index: int, answers: list[Any]) -> None:
    """Send a three-byte fake snapshot that claims to end at ``index``."""
    node = cluster.nodes[receiver]
    steps: list[tuple[str, list[Any]]] = [
        ("copy_begin", [node.term, index, node.term, 3, 0]),
        ("copy_chunk", [0, b"abc"]),
        ("copy_end", []),
    ]
    for step, params in steps:
        node.inbox.on_snapshot_request(cluster.config.node_id(sender), step, params, answers.append)


def test_redundant_snapshot_is_dropped(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        await cluster.agreed()
        before = cluster.nodes[follower].applied_index
        answers: list[Any] = []
        send_fake_snapshot(cluster, follower, leader, before, answers)
        await async_until(lambda: len(answers) == 3, "the answer")
        assert answers == [True, True, True]
        assert list((tmp_path / follower).glob("*.tmp")) == []
        assert isinstance(await cluster.decide(follower), DecideResult)

    run(tmp_path, test)


def test_disk_error_during_snapshot_install_halts(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]

        def full(*_: Any) -> None:
            raise StorageError("the disk is full; make room")

        cluster.dbs[follower].install = full  # type: ignore[method-assign]
        answers: list[Any] = []
        send_fake_snapshot(cluster, follower, leader, 1000, answers)
        await async_until(lambda: cluster.halted, "the halt")
        assert [(name, type(error)) for name, error in cluster.halted] == [(follower, StorageError)]
        assert answers == [True, True]

    run(tmp_path, test)


@pytest.mark.parametrize("when", ["while it is written", "when it is read back"])
def test_corrupt_node_db_during_snapshot_install_halts(when: str, tmp_path: Path) -> None:
    """The snapshot is valid. Rejecting it and continuing would leave different logs in memory and on disk."""

    async def test(cluster: Cluster) -> None:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        db = cluster.dbs[follower]

        def damaged(*_: Any) -> Any:
            raise CorruptionError("node.db is damaged")

        def written(*_: Any) -> None:
            if when == "while it is written":
                with db._stop_on_error():
                    damaged()

        db.install, db.load = written, damaged  # type: ignore[method-assign]
        send_fake_snapshot(cluster, follower, leader, 1000, [])
        await async_until(lambda: cluster.halted, "the halt")
        assert [(name, type(error)) for name, error in cluster.halted] == [(follower, CorruptionError)]

    run(tmp_path, test)


SOUND_BEGIN = [1 << 20, 9, 1, 10, 0]


@pytest.mark.parametrize(
    "steps",
    [
        [("copy_begin", [])],
        [("copy_begin", [1 << 20, 9, 1, -1, 0])],
        [("copy_begin", [1 << 20, "9", 1, 10, 0])],
        [("copy_begin", [1 << 20, True, 1, 10, 0])],
        [("copy_begin", [1 << 63, 9, 1, 10, 0])],
        [("copy_chunk", [0, b"x"])],
        [("copy_end", [])],
        [("copy_begin", SOUND_BEGIN), ("copy_chunk", [1, b"x"])],
        [("copy_begin", SOUND_BEGIN), ("copy_chunk", [0, b"x" * 11])],
        [("copy_begin", SOUND_BEGIN), ("copy_chunk", [0, "x"])],
        [("copy_begin", SOUND_BEGIN), ("copy_chunk", [0, b"x" * 9]), ("copy_end", [])],
    ],
    ids=[
        "empty",
        "negative",
        "text",
        "true",
        "huge",
        "chunk first",
        "end first",
        "gap",
        "too long",
        "text chunk",
        "too short",
    ],
)
def test_out_of_order_snapshot_transfer_is_refused(steps: list[tuple[str, list[Any]]], tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        follower = (await cluster.followers())[0]
        node, sender = cluster.nodes[follower], cluster.config.node_id(leader)
        for step, params in steps[:-1]:
            node.inbox.on_snapshot_request(sender, step, params, lambda _: None)
        with pytest.raises(RemoteProtocolError):
            node.inbox.on_snapshot_request(sender, *steps[-1], lambda _: None)
        assert list((tmp_path / follower).glob("*.tmp")) == []
        assert isinstance(await cluster.decide(follower), DecideResult)

    run(tmp_path, test)


# -- what comes over the peer port ------------------------------------------------------------------------------------


async def send_as(cluster: Cluster, sender: str, receiver: str, said: list[Any]) -> bytes:
    """Send data to ``receiver`` with the identity of ``sender``, and return its output until it disconnects."""
    details = cluster.nodes[sender].peers.build_hello_fields(NodeName(receiver))
    address = cluster.config.node(receiver).peer
    reader, writer = await asyncio.open_connection(address.host, address.port)
    for message in ([0, 1, "hello", [1, "peer", details]], said):
        body = msgpack.packb(message)
        writer.write(len(body).to_bytes(4, "big") + body)
    answer = await asyncio.wait_for(reader.read(), 30)
    writer.close()
    await writer.wait_closed()
    return answer


@pytest.mark.parametrize(
    ("said", "why"),
    [
        ([2, "raft", [[[9, 1]], 0]], "a message of an unknown kind"),
        ([2, "raft", [[[4, "1"]], 0]], "response_vote whose term"),
        ([2, "raft", ["x", 0]], "a malformed notification"),
        ([2, "pickle", [b"x"]], "a malformed notification"),
        ([0, 2, "add", ["127.0.0.1:1"]], "the request 'add' on the peer port"),
    ],
)
def test_malformed_message_closes_only_its_connection(
    said: list[Any], why: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        follower = (await cluster.followers())[0]
        await send_as(cluster, leader, follower, said)
        await async_until(lambda: why in caplog.text, "the line in the log")
        assert isinstance(await cluster.decide(follower), DecideResult)
        assert cluster.nodes[follower].status.peers_status()[leader]["up"]
        assert cluster.halted == []

    run(tmp_path, test)


def test_clock_in_invalid_message_is_ignored(tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        believed: list[int] = []

        def believe(name: NodeName, at: float, showed_ms: int) -> None:
            believed.append(showed_ms)

        cluster.nodes[follower].peers._clocks.record = believe  # type: ignore[method-assign]
        lie_ms = time.time_ns() // 1_000_000 + 172_800_000
        of_no_election = [2, 1 << 60, 1, False, True]  # in the right form, of a term that no election can have reached
        await send_as(cluster, leader, follower, [2, "raft", [[of_no_election], lie_ms]])
        await async_until(lambda: believed, "the clock of the leader to be heard")
        assert lie_ms not in believed
        assert cluster.halted == []

    run(tmp_path, test)


@pytest.mark.parametrize("wall_ms", [limits.TIME_MS_MAX + 1, -limits.TIME_MS_MAX - 1, True], ids=str)
def test_invalid_timestamp_closes_connection(wall_ms: int, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def test(cluster: Cluster) -> None:
        leader, follower = await cluster.leader(), (await cluster.followers())[0]
        await send_as(cluster, leader, follower, [2, "raft", [[], wall_ms]])
        await async_until(lambda: "a malformed notification" in caplog.text, "the line in the log")

    run(tmp_path, test)


@pytest.mark.parametrize(
    ("role", "change", "why"),
    [
        ("client", {}, "this is the peer port"),
        ("peer", {"node": "n9"}, "uses the data of another node"),
        ("peer", {"node": "n9", "identity": "09" * 16}, "node n9 is no member of this cluster"),
        ("peer", {"node": "N 9"}, "a peer without a name"),
        ("peer", {"boot": "its own"}, "answers itself; check the peer addresses in cluster.yaml"),
        ("peer", {"cluster_name": "other"}, "belongs to another cluster"),
        ("peer", {"nodes": 5}, "did not send its identity and the members"),
        ("peer", {"release": ["9.0", 60, 70, 0]}, "runs release 9.0, which is too new: it needs cluster version 60"),
        ("peer", {"release": ["0.13.0", 3, 7, 0]}, "runs raftcoord 0.13.0, which is too old"),
        ("peer", {"release": ["0+source", 3, 7, 0]}, "runs a release of raftcoord that is too old"),
        ("peer", {"release": None}, "runs a release of raftcoord that is too old"),
        ("peer", {"release": "0.1"}, "does not report which release it runs"),
    ],
)
def test_hello_of_non_peer_is_refused_with_reason(role: str, change: dict[str, Any], why: str, tmp_path: Path) -> None:
    async def test(cluster: Cluster) -> None:
        leader = await cluster.leader()
        follower = (await cluster.followers())[0]
        details = {**cluster.nodes[leader].peers.build_hello_fields(NodeName(follower)), **change}
        if "boot" in change:
            details["boot"] = cluster.nodes[follower].peers._boot
        address = cluster.config.node(follower).peer
        reader, writer = await asyncio.open_connection(address.host, address.port)
        body = msgpack.packb([0, 1, "hello", [1, role, details]])
        writer.write(len(body).to_bytes(4, "big") + body)
        answer = await asyncio.wait_for(reader.read(), 30)
        assert why in answer.decode(errors="replace")
        writer.close()
        await writer.wait_closed()

    run(tmp_path, test)


def test_member_reported_by_peer_is_dialed(tmp_path: Path) -> None:
    """The member is not in the local log yet, but it may be the new leader, which needs this node's responses."""

    async def test(cluster: Cluster) -> None:
        node = cluster.nodes[NodeName("n1")]
        await async_until(lambda: node.members is not None and node.members.epoch > 1, "the members")
        assert node.members is not None
        node._identities.reported = node.members.with_learner(
            NodeName("n9"), "9" * 32, f"127.0.0.1:{CLOSED_PORT}", "127.0.0.1:1"
        )
        node._on_identities_changed()
        await async_until(lambda: "n9" in node.peers.link_errors(), "the new connection")

    run(tmp_path, test)

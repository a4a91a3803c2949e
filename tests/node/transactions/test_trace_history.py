"""With ``past_mib``, a node's transaction history survives a kill."""

import asyncio
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord.api.messages.tracing import StepKind, Trace, TraceStep
from raftcoord.api.reports.explain import Why, explain_transaction
from raftcoord.client.synchronous import Client
from raftcoord.config import Config
from raftcoord.node.timers import TimerQueue
from raftcoord.node.transactions.traces import RecordedTrace, TraceHistory
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.storage.trace_store import TraceStore
from raftcoord.types import State, TxId
from tests.node.transactions.sample_traces import TXID, said, step, trace
from tests.node.world import NOW_MS, new_txid

REAL_TIME = True


@pytest.fixture(params=[1, pytest.param(3, marks=pytest.mark.nightly)], ids="{} nodes".format)
def cluster(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    path = write_local_config(tmp_path, request.param).path
    assert path is not None
    path.write_text(path.read_text() + "past_mib: 16\n")
    local = LocalCluster(Config.load(path), throwaway=True)
    try:
        local.start_all()
        for name in ("bank-a", "bank-b"):
            local.start_participant(name, tmp_path / f"{name}.db")
        yield local
    finally:
        local.stop_all()


def kill_all(local: LocalCluster) -> None:
    for node in local.config.nodes:
        assert local.kill(node.name)


def texts(why: Why) -> list[str]:
    return [moment.text.partition(" in term")[0] for moment in why.timeline]


@pytest.mark.nightly
def test_why_has_full_history_after_all_nodes_are_killed(
    cluster: LocalCluster,
) -> None:
    put = [{"op": "set", "key": "alice", "amount": 10}]
    take = [{"op": "add", "key": "alice", "amount": -999, "min": 0}]
    with Client.from_config(cluster.config, name="billing") as client:
        committed = client.submit({"bank-a": put, "bank-b": put}, wait="completed").txid
        aborted = client.submit({"bank-a": put, "bank-b": take}).txid
        client.admin.why(TxId.new())  # nobody has it in memory: they write what they have, and look
    kill_all(cluster)
    cluster.start_all()
    with Client.from_config(cluster.config) as client:
        why, no = client.admin.why(committed), client.admin.why(aborted)
        assert why.state is State.COMMITTED
        assert " by n" in said(why)
        assert texts(why)[0].startswith("submitted, for bank-a, bank-b; by billing at 127.0.0.1:")
        assert {"bank-a votes yes", "bank-b votes yes", "COMMITTED is recorded"} <= set(texts(why))
        assert [vote.text() for vote in why.votes] == ["yes", "yes"]
        assert no.state is State.ABORTED
        assert any(line.startswith("bank-b votes no: ") for line in texts(no))
    kill_all(cluster)
    for node in cluster.config.nodes:
        for path in node.data_dir.glob("past.db*"):
            path.write_bytes(b"not a database" * 999)
    cluster.start_all()
    with Client.from_config(cluster.config) as client:
        why = client.admin.why(committed)
    assert why.state is State.COMMITTED
    said_of_it = r"No reachable node has a record of how it (ran|began); their history starts at"  # acknowledged again?
    assert re.match(said_of_it, why.unknown[0])


async def found(past: TraceHistory, txid: TxId) -> RecordedTrace:
    answer = asyncio.get_running_loop().create_future()
    past.find(txid, answer.set_result)
    told = await answer
    assert told is not None
    return told  # type: ignore[no-any-return]


async def test_repeated_step_is_written_only_when_its_count_doubles(
    tmp_path: Path,
) -> None:
    past = TraceHistory(TraceStore(tmp_path, 16 << 20, NOW_MS), TimerQueue(), lambda: NOW_MS)
    for times in range(1, 1_001):
        past.record_step(TXID, StepKind.SENT, "a", NOW_MS + times, times, "COMMIT")
    assert len(past._gathered[TXID]) == 10
    told = await found(past, TXID)
    assert told.steps == [TraceStep(StepKind.SENT, "a", NOW_MS + 1, NOW_MS + 512, 512, "COMMIT")]
    latest = TraceStep(StepKind.SENT, "a", NOW_MS + 600, NOW_MS + 1_000, 401, "COMMIT")
    both = told.merge_with(RecordedTrace([latest], [], NOW_MS, []))
    assert both.steps == [TraceStep(StepKind.SENT, "a", NOW_MS + 1, NOW_MS + 1_000, 512, "COMMIT")]
    past.close()


async def test_slow_disk_drops_steps_and_records_gap(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = itertools.count(NOW_MS)
    past = TraceHistory(TraceStore(tmp_path, 16 << 20, next(clock)), TimerQueue(), lambda: next(clock))
    assert not (await found(past, TXID)).steps
    monkeypatch.setattr("raftcoord.node.transactions.traces.BUFFER_BYTES_MAX", 1_000)
    for _ in range(20):
        past.record_step(TXID, StepKind.SENT, "a", NOW_MS, 1, "COMMIT")
    past.record_step(other := new_txid(), StepKind.SENT, "a", NOW_MS, 1, "COMMIT")
    told = await found(past, other)
    assert (len(told.steps), len(told.unseen)) == (1, 1)
    past.close()


# -- what a kill has cost ----------------------------------------------------------------------------------------------

ASKED = (step(StepKind.SUBMITTED, 0, detail="a, b"), step(StepKind.ASKED, 1, "a"), step(StepKind.ASKED, 1, "b"))


def why_of(*nodes: Trace) -> Why:
    return explain_transaction(TXID, {node.node: node for node in nodes}, None)


def test_vote_in_history_gap_is_reported_as_unknown() -> None:
    killed = trace("n1", *ASKED, unseen=[(NOW_MS + 5, NOW_MS + 60_000)])
    assert [vote.text() for vote in why_of(killed).votes] == ["yes", "no longer known"]
    assert [vote.text() for vote in why_of(killed._replace(unseen=[])).votes] == ["no answer", "no answer"]


def test_why_reports_gap_overlapping_transaction() -> None:
    spans = [(NOW_MS - 9_000, NOW_MS - 8_000), (NOW_MS + 50, NOW_MS + 60_000), (NOW_MS + 70_000, NOW_MS + 80_000)]
    (line,) = why_of(trace("n1", *ASKED, unseen=spans)).unknown
    assert line.startswith("n1 has no history from 2025-06-15 15:06:40.050Z to 2025-06-15 15:07:40.000Z")
    assert not why_of(trace("n1", *ASKED, unseen=spans[:1] + spans[2:])).unknown
    whole = trace("n1", *ASKED, step(StepKind.ACKNOWLEDGED, 9, "a"), unseen=spans)
    assert not why_of(whole).unknown


def test_why_reports_missing_trace_after_crash() -> None:
    ran = trace("n1", unseen=[(NOW_MS - 50, NOW_MS + 60_000)])
    assert why_of(ran).unknown[0].startswith("No reachable node has a record of how it ran")
    assert why_of(ran._replace(unseen=[])).unknown[0].startswith("A program ran it over its own connections")


def test_why_reports_trace_without_its_beginning() -> None:
    late = trace("n1", step(StepKind.SENT, 9_000, "a"), step(StepKind.ACKNOWLEDGED, 9_001, "a"))
    (line,) = why_of(late._replace(since_ms=NOW_MS + 8_000)).unknown
    assert line.startswith("No reachable node has a record of how it began; their history starts at")
    assert not why_of(trace("n1", step(StepKind.DECIDED, 5), *late.steps)).unknown

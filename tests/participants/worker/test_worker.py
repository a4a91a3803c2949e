"""The worker passes the nodes' requests to the participant in batches, and resolves branches in doubt."""

import asyncio
import logging
import random
import threading
import time
from collections.abc import Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import limits
from raftcoord._internal.abort_reasons import LOST_REASON
from raftcoord._internal.concurrency import loops
from raftcoord._internal.env import Env
from raftcoord.api.answers import TXN_STATUS
from raftcoord.config import Address
from raftcoord.core.ledger import Ledger
from raftcoord.core.outcome_queries import RUNNING_HERE_REASON, status_for_branch
from raftcoord.core.participant import TOOK_MS
from raftcoord.errors import LocalProtocolError, Overloaded, RaftcoordError, StorageError, Unavailable
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Participant, Reply, Request, WrongCluster
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.participants.worker import Worker
from raftcoord.processes.ports import find_free_ports
from raftcoord.rpc.codes import RpcError
from raftcoord.types import Payload, State, TxId, TxnStatus, Verdict, Vote, VoteKind
from tests.participants.worker.bounds import set_worker_bounds
from tests.participants.worker.fake_node import CLUSTER, SILENCE, FakeNode, listening, serving
from tests.support.until import async_until

ADD = [{"op": "add", "key": "alice", "amount": -10, "min": 0}]
YES = [int(VoteKind.YES), ""]


@pytest.fixture
def bank(tmp_path: Path) -> Iterator[SqliteParticipant]:
    bank = SqliteParticipant(tmp_path / "bank.db")
    bank.open_accounts({"alice": 100, "bob": 100})
    yield bank
    bank.close()


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    set_worker_bounds(
        monkeypatch,
        resolve_grace_s=0.02,
        orphaned_grace_s=0.02,
        restored_grace_s=0.1,
        backoff_s_min=0.001,
        backoff_s_max=0.02,
        operator_poll_s=0.02,
    )


def run(test: Callable[[], Coroutine[Any, Any, None]]) -> None:
    loops.run(test())


class Gate(Participant):
    """Records its requests. ``run`` waits while the gate is closed."""

    def __init__(self) -> None:
        self.calls: list[object] = []
        self.batches: list[Sequence[Request]] = []
        self.open = threading.Event()
        self.open.set()
        self.entered = threading.Event()
        self.failure: Exception | None = None
        self.left: set[TxId] = set()

    def join(self, cluster: str) -> None:
        self.calls.append(("join", cluster))

    def prepared(self) -> Collection[TxId]:
        self.calls.append("prepared")
        return self.left

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        self.left.discard(txid)

    def abort(self, txid: TxId) -> None:
        self.left.discard(txid)

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        self.calls.append("run")
        self.batches.append(batch)
        self.entered.set()
        assert self.open.wait(60)
        if self.failure is not None:
            raise self.failure
        return super().run(batch)


# -- requests and answers


def test_transaction_runs_over_wire(bank: SqliteParticipant) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(bank, node):
            done, undone, refused = TxId.new(), TxId.new(), TxId.new()
            assert await node.prepare(done, ADD) == YES
            assert await node.ask("commit", done) is True
            assert await node.prepare(undone, ADD) == YES
            assert await node.ask("abort", undone) is True
            kind, reason, *_ = await node.prepare(refused, [{"op": "add", "key": "alice", "amount": -91, "min": 0}])
            assert kind == VoteKind.NO
            assert "would leave -1" in reason
        assert bank.balance("alice") == 90
        assert node.hellos[0]["name"] == "bank-a"

    run(test)


def test_worker_refuses_participant_class() -> None:
    with pytest.raises(LocalProtocolError, match=r"Gate is a class; pass an instance instead: Gate\(\.\.\.\)"):
        Worker(Gate, "bank", [], Env.real())  # type: ignore[arg-type]


def test_worker_calls_join_before_other_participant_methods() -> None:
    async def test() -> None:
        gate, node = Gate(), FakeNode()
        async with serving(gate, node):
            assert await node.prepare(TxId.new(), None) == YES
        assert gate.calls == [("join", CLUSTER), "prepared", "run"]

    run(test)


def test_requests_during_batch_form_next_batch() -> None:
    async def test() -> None:
        gate, nodes = Gate(), [FakeNode("n1"), FakeNode("n2")]
        async with serving(gate, *nodes):
            gate.open.clear()
            first = asyncio.create_task(nodes[0].prepare(TxId.new(), None))
            await async_until(gate.entered.is_set)
            rest = [asyncio.create_task(nodes[i % 2].prepare(TxId.new(), i)) for i in range(20)]
            await async_until(lambda: sum(n.conn.open_calls for n in nodes if n.conn) == 21)
            await nodes[0].ask_bad()  # the worker answers it, after all earlier requests
            await nodes[1].ask_bad()
            gate.open.set()
            assert await asyncio.gather(first, *rest) == [YES] * 21
        assert [len(batch) for batch in gate.batches] == [1, 20]

    run(test)


def test_each_node_gets_replies_to_its_own_requests(bank: SqliteParticipant) -> None:
    async def test() -> None:
        nodes = [FakeNode("n1"), FakeNode("n2"), FakeNode("n3")]
        async with serving(bank, *nodes):
            t = TxId.new()
            assert await nodes[0].prepare(t, ADD) == YES
            assert await asyncio.gather(*(node.ask("commit", t) for node in nodes)) == [True, True, True]
        assert bank.balance("alice") == 90

    run(test)


def test_blocked_prepare_gets_deferred_reply(
    tmp_path: Path,
) -> None:
    async def test() -> None:
        node, path = FakeNode(), tmp_path / "bank.db"
        first, second, third = TxId.new(), TxId.new(), TxId.new()
        with closing(SqliteParticipant(path, lock_wait_ms=40)) as bank:
            bank.open_accounts({"alice": 100})
            async with serving(bank, node):
                assert await node.prepare(first, ADD) == YES
                kind, reason, *_ = await node.prepare(second, ADD)
                assert kind == VoteKind.NO
                assert f"locked by transaction {first}" in reason
        node = FakeNode()
        with closing(SqliteParticipant(path, lock_wait_ms=10_000)) as bank:
            async with serving(bank, node):
                waiting = asyncio.create_task(node.prepare(third, ADD))
                await async_until(lambda: bank.due_ms() is not None)
                assert await node.ask("commit", first) is True
                assert await waiting == YES

    run(test)


def test_commit_of_unprepared_branch_returns_and_logs_error(
    bank: SqliteParticipant, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(bank, node):
            done, unknown = TxId.new(), TxId.new()
            error = await node.ask("commit", unknown)
            assert isinstance(error, RpcError)
            assert error.code == "not_prepared"
            assert str(unknown) in error.message
            await node.prepare(done, ADD)
            await node.ask("commit", done)
            error = await node.ask("abort", done)
            assert isinstance(error, RpcError)
            assert error.code == "already_committed"
        assert bank.balance("alice") == 90

    run(test)
    assert [record.levelno for record in caplog.records if "told to" in record.message] == [logging.ERROR] * 2


def test_store_outage_is_reported_to_every_node() -> None:
    class Unsteady(Gate):
        trouble = ""

        def state_trouble(self) -> str:
            return self.trouble

    async def test() -> None:
        nodes, participant = (FakeNode("n1"), FakeNode("n2")), Unsteady()
        async with serving(participant, *nodes):
            await nodes[0].prepare(TxId.new(), None)
            assert not nodes[0].troubles
            participant.trouble = "disk full"
            await nodes[0].prepare(TxId.new(), None)
            await async_until(lambda: all(node.troubles == ["disk full"] for node in nodes))
            participant.trouble = ""
            await nodes[0].prepare(TxId.new(), None)
            await async_until(lambda: all(node.troubles[-1] == "" for node in nodes))

    run(test)


@pytest.mark.parametrize(
    ("method", "params"),
    [
        ("prepare", [None, 0, False, 0]),
        ("prepare", [None, limits.TIMEOUT_MS_MAX + 1, False, 0]),
        ("prepare", [None, "soon", False, 0]),
        ("prepare", [None, 1000, False, "me"]),
        ("prepare", [None, 1000]),
        ("prepare", []),
        ("commit", [1]),
        ("explode", []),
    ],
)
def test_malformed_request_does_not_affect_others(bank: SqliteParticipant, method: str, params: list[object]) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(bank, node):
            error = await node.ask(method, TxId.new(), *params)
            assert isinstance(error, RpcError)
            assert error.code == "bad_request"
            assert await node.prepare(TxId.new(), ADD, limits.TIMEOUT_MS_MAX) == YES

    run(test)


def test_full_queue_returns_overloaded() -> None:
    async def test() -> None:
        gate, node = Gate(), FakeNode()
        async with serving(gate, node, queue_max=3):
            gate.open.clear()
            taken = [asyncio.create_task(node.prepare(TxId.new(), i)) for i in range(3)]
            await async_until(lambda: node.conn is not None and node.conn.open_calls == 3)
            error = await node.prepare(TxId.new(), 3)
            assert isinstance(error, RpcError)
            assert error.code == "overloaded"
            gate.open.set()
            assert await asyncio.gather(*taken) == [YES] * 3

    run(test)


def test_prepare_is_skipped_after_node_disconnects() -> None:
    async def test() -> None:
        gate, nodes = Gate(), [FakeNode("n1"), FakeNode("n2")]
        async with serving(gate, *nodes):
            gate.open.clear()
            held = asyncio.create_task(nodes[1].prepare(TxId.new(), "held"))
            await async_until(gate.entered.is_set)
            asked = [asyncio.create_task(nodes[0].ask("prepare", TxId.new(), None, 1000, False, 0))]
            await nodes[0].ask_bad()
            await nodes[0].stop()
            await asyncio.gather(*asked)
            late = asyncio.create_task(nodes[1].prepare(TxId.new(), "late"))
            await nodes[1].ask_bad()
            gate.open.set()
            assert await asyncio.gather(held, late) == [YES, YES]
        assert [request.payload for batch in gate.batches for request in batch] == ["held", "late"]  # type: ignore[union-attr]

    run(test)


def test_stopping_worker_finishes_running_batch() -> None:
    async def test() -> None:
        gate, node = Gate(), FakeNode()
        async with serving(gate, node) as serving_worker:
            gate.open.clear()
            asked = asyncio.create_task(node.prepare(TxId.new(), None))
            await async_until(gate.entered.is_set)
            serving_worker.stop()
            gate.open.set()
            assert await asked == YES

    run(test)


def test_exception_from_run_stops_worker() -> None:
    async def test() -> None:
        gate, node = Gate(), FakeNode()
        gate.failure = StorageError("the disk is gone")
        async with listening(node):
            task = asyncio.create_task(Worker(gate, "bank-a", [node.address], Env.real()).run())
            error = await node.prepare(TxId.new(), None)
            assert isinstance(error, RpcError)
            assert error.code == "connection_lost"
            with pytest.raises(StorageError, match="the disk is gone"):
                await task

    run(test)


def test_node_is_served_again_after_it_reconnects(bank: SqliteParticipant) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(bank, node) as serving_worker:
            await node.stop()
            await async_until(lambda: not serving_worker.ready.is_set())
            await node.start()
            assert await node.prepare(TxId.new(), ADD) == YES
            assert serving_worker.ready.is_set()

    run(test)


# -- the right cluster


def test_foreign_node_is_refused_and_others_are_served(
    bank: SqliteParticipant, caplog: pytest.LogCaptureFixture
) -> None:
    bank.join(CLUSTER)

    async def test() -> None:
        stranger, node = FakeNode("stranger", "00000000000000bb"), FakeNode()
        async with serving(bank, stranger, node):
            await async_until(lambda: len(stranger.hellos) >= 3)
            assert await node.prepare(TxId.new(), ADD) == YES

    run(test)
    refusals = [record.message for record in caplog.records if "refused the connection" in record.message]
    assert len(refusals) == 1
    assert "stranger" in refusals[0]


def test_disconnected_participant_logs_warning(
    bank: SqliteParticipant, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_worker_bounds(monkeypatch, disconnect_warning_s=0.05)
    (port,) = find_free_ports(1)

    async def test() -> None:
        worker = Worker(bank, "bank-a", [Address("127.0.0.1", port)], Env.real())
        serving_it = asyncio.create_task(worker.run())
        await async_until(lambda: caplog.records)
        worker.stop()
        await serving_it

    run(test)
    assert "participant bank-a is not connected to any node and cannot receive transactions" in caplog.text
    assert f"127.0.0.1:{port}" in caplog.text


def test_join_is_retried_after_database_outage(caplog: pytest.LogCaptureFixture) -> None:
    class Down(Gate):
        def join(self, cluster: str) -> None:
            super().join(cluster)
            if len(self.calls) < 3:
                raise StorageError("the database is down")

    async def test() -> None:
        node = FakeNode()
        async with serving(Down(), node) as worker:
            await async_until(worker.ready.is_set)
            assert len(node.hellos) == 3
            assert await node.prepare(TxId.new(), ADD) == YES

    run(test)
    assert caplog.text.count("participant bank-a is waiting for its store: the database is down") == 1


def test_disconnect_warning_is_rate_limited(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    set_worker_bounds(monkeypatch, disconnect_warning_s=0.01, disconnect_warning_repeat_s=3600.0)

    class Down(Gate):
        def join(self, cluster: str) -> None:
            raise StorageError("the database is down")

    async def test() -> None:
        node = FakeNode()
        async with listening(node):
            worker = Worker(Down(), "bank-a", [node.address], Env.real())
            serving_it = asyncio.create_task(worker.run())
            await async_until(lambda: len(node.hellos) >= 5)
            worker.stop()
            await serving_it

    run(test)
    assert caplog.text.count("is not connected to any node") == 1


def test_failed_first_sweep_is_retried() -> None:
    class Down(Gate):
        def prepared(self) -> Collection[TxId]:
            left = super().prepared()
            if self.calls.count("prepared") == 1:
                raise StorageError("the database is down")
            return left

    async def test() -> None:
        node, participant = FakeNode(), Down()
        node.outcome = lambda *_: State.ABORTED
        participant.left.add(TxId.new())
        async with serving(participant, node):
            await async_until(lambda: not participant.left)

    run(test)


def test_foreign_cluster_request_is_dropped(bank: SqliteParticipant) -> None:
    bank.join(CLUSTER)

    class Hasty(FakeNode):
        def on_hello(self, conn: Any, role: str, details: dict[str, Any]) -> dict[str, Any]:
            conn.call("prepare", [bytes(TxId.new()), ADD, 1000, False, 0], lambda error, result: None)
            return super().on_hello(conn, role, details)

    async def test() -> None:
        stranger, node = Hasty("stranger", "00000000000000bb"), FakeNode()
        async with serving(bank, stranger, node):
            await async_until(lambda: len(stranger.hellos) >= 2)
            await node.ask("abort", TxId.new())
        assert not bank.prepared()

    run(test)


def test_requests_wait_until_their_node_is_admitted(bank: SqliteParticipant) -> None:
    answers: list[object] = []

    class Hasty(FakeNode):
        def on_hello(self, conn: Any, role: str, details: dict[str, Any]) -> dict[str, Any]:
            conn.call("prepare", [bytes(TxId.new()), ADD, 1000, False, 0], lambda error, result: answers.append(result))
            return super().on_hello(conn, role, details)

    async def test() -> None:
        async with serving(bank, Hasty()):
            await async_until(lambda: bool(answers))
        assert answers == [YES]

    run(test)


def test_worker_fails_if_all_nodes_are_foreign(bank: SqliteParticipant) -> None:
    bank.join("00000000000000cc")

    async def test() -> None:
        nodes = [FakeNode("n1"), FakeNode("n2")]
        async with listening(*nodes):
            serving_worker = Worker(bank, "bank-a", [node.address for node in nodes], Env.real())
            with pytest.raises(WrongCluster, match="belongs to cluster 00000000000000cc"):
                await asyncio.wait_for(serving_worker.run(), 60)

    run(test)


def test_wrong_cluster_name_is_refused_before_join(bank: SqliteParticipant) -> None:
    async def test() -> None:
        node = FakeNode()
        async with listening(node):
            worker = Worker(bank, "bank-a", [node.address], Env.real(), cluster_name="shop")
            with pytest.raises(
                WrongCluster,
                match="is configured for cluster 'shop', but the node that it connected to is in cluster 'demo'",
            ):
                await asyncio.wait_for(worker.run(), 60)
        assert bank.cluster() == ""

    run(test)


# -- doubts


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(("state", "verdict"), [(State.COMMITTED, Verdict.COMMIT), (State.ABORTED, Verdict.ABORT)])
def test_overdue_branch_is_resolved(bank: SqliteParticipant, state: State, verdict: Verdict) -> None:
    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: state
        async with serving(bank, node):
            t = TxId.new()
            assert await node.prepare(t, ADD, 200) == YES
            await async_until(lambda: bank.finished(t) is verdict)
            assert node.asked == [("resolve", t)]
            await async_until(lambda: node.undone == [t] * (state is State.ABORTED))
            await async_until(lambda: not bank.prepared())

    run(test)


@pytest.mark.usefixtures("impatient")
def test_clock_reset_does_not_delay_resolution(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TIMEOUT_MS_MAX", 50)
    clock_ms, txid = [1_750_000_000_000], TxId.new()

    class SetBack(Gate):
        def prepare(self, txid: TxId, payload: Payload) -> Vote:
            clock_ms[0] -= 24 * 3600 * 1000
            return Vote.yes()

    async def test() -> None:
        node = FakeNode()
        async with serving(SetBack(), node, env=Env(lambda: clock_ms[0], random.Random(1))):
            assert await node.prepare(txid, ADD, 50) == YES
            await async_until(lambda: ("resolve", txid) in node.asked)

    run(test)


def test_branch_is_not_queried_before_deadline(bank: SqliteParticipant) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(bank, node):
            t = TxId.new()
            assert await node.prepare(t, ADD) == YES
            assert await node.ask("commit", t) is True
        assert node.asked == []

    run(test)


def test_restart_queries_status_immediately(bank: SqliteParticipant) -> None:
    t = TxId.new()
    bank.prepare(t, ADD)

    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: State.COMMITTED
        async with serving(bank, node):
            await async_until(lambda: bank.finished(t) is Verdict.COMMIT)
        assert node.asked == [("status", t)]

    run(test)


@pytest.mark.usefixtures("impatient")
def test_restored_branch_is_resolved_after_grace_period(bank: SqliteParticipant) -> None:
    t = TxId.new()
    bank.prepare(t, ADD)

    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: State.ABORTED if method == "resolve" else State.UNDECIDED
        async with serving(bank, node):
            await async_until(lambda: bank.finished(t) is Verdict.ABORT)
        assert node.asked[0] == ("status", t)
        assert node.asked[-1] == ("resolve", t)

    run(test)


@pytest.mark.usefixtures("impatient")
def test_lost_decision_is_logged_with_advice(bank: SqliteParticipant, caplog: pytest.LogCaptureFixture) -> None:
    """After a recovery of the cluster, only the log shows this."""
    t = TxId.new()
    bank.prepare(t, ADD)

    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: [State.FORGOTTEN, LOST_REASON, "", 1, 1]
        async with serving(bank, node):
            await async_until(lambda: len(node.asked) > 2)
            assert set(bank.prepared()) == {t}
            node.outcome = lambda method, txid: State.COMMITTED
            await async_until(lambda: bank.finished(t) is Verdict.COMMIT)

    run(test)
    assert str(t) in caplog.text
    assert "raftcoord txn record" in caplog.text


@pytest.mark.parametrize("state", [State.FORGOTTEN, State.ABORTED])
def test_only_forgotten_branch_is_cancelled_with_warning(
    bank: SqliteParticipant, caplog: pytest.LogCaptureFixture, state: State
) -> None:
    txid = TxId.new()
    bank.prepare(txid, ADD)
    applied: Any = SimpleNamespace(ledger=Ledger())
    status = status_for_branch(TxnStatus(state, "", "", 1, 1), txid, "bank-a", applied)

    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: TXN_STATUS.write(status)
        async with serving(bank, node):
            await async_until(lambda: bank.finished(txid) is Verdict.ABORT)

    run(test)
    assert (f"cancelled transaction {txid}" in caplog.text) == (state is State.FORGOTTEN)


@pytest.mark.usefixtures("impatient")
@pytest.mark.part("rest")  # takes several seconds
def test_restart_does_not_resolve_running_transaction(
    bank: SqliteParticipant,
) -> None:
    """A second or restarted instance must not abort healthy transactions that take longer than 5 s."""
    t = TxId.new()
    bank.prepare(t, ADD)

    async def test() -> None:
        others, coordinator = [FakeNode("n1"), FakeNode("n2")], FakeNode("n3")
        coordinator.outcome = lambda method, txid: [int(State.UNDECIDED), RUNNING_HERE_REASON, "", 1, 1]
        async with serving(bank, *others, coordinator):
            await async_until(lambda: len(coordinator.asked) >= 8)
            assert {method for node in (*others, coordinator) for method, _ in node.asked} == {"status"}
            for node in others:
                node.outcome = lambda method, txid: State.ABORTED if method == "resolve" else State.UNDECIDED
            await coordinator.stop()
            await async_until(lambda: bank.finished(t) is Verdict.ABORT)

    run(test)


@pytest.mark.usefixtures("impatient")
def test_branch_is_resolved_if_coordinator_gives_up(
    bank: SqliteParticipant,
) -> None:
    """A node gives up a transaction if no majority confirms its proposal in time.

    The branches must then find the outcome.
    """
    t = TxId.new()
    bank.prepare(t, ADD)

    async def test() -> None:
        others, coordinator = [FakeNode("n1"), FakeNode("n2")], FakeNode("n3")
        coordinator.outcome = lambda method, txid: [int(State.UNDECIDED), RUNNING_HERE_REASON, "", 1, 1]
        async with serving(bank, *others, coordinator):
            await async_until(lambda: len(coordinator.asked) >= 3)
            for node in (*others, coordinator):
                node.outcome = lambda method, txid: State.ABORTED if method == "resolve" else State.UNDECIDED
            await async_until(lambda: bank.finished(t) is Verdict.ABORT)

    run(test)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    "nonsense", [Unavailable("no majority"), State.UNDECIDED, State.FORGOTTEN, None, "COMMITTED", [9]]
)
def test_worker_queries_node_until_it_returns_valid_outcome(bank: SqliteParticipant, nonsense: object) -> None:
    t = TxId.new()
    bank.prepare(t, ADD)

    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: nonsense
        async with serving(bank, node):
            await async_until(lambda: len(node.asked) >= 8)
            assert list(bank.prepared()) == [t]
            node.outcome = lambda method, txid: State.COMMITTED
            await async_until(lambda: bank.finished(t) is Verdict.COMMIT)

    run(test)


@pytest.mark.usefixtures("impatient")
def test_failure_to_apply_outcome_is_reported(bank: SqliteParticipant) -> None:
    """The participant has asked for the outcome itself, so that no node waits for its reply."""

    class Stuck(Gate):
        def abort(self, txid: TxId) -> None:
            if len(self.calls) < 9:
                self.calls.append("abort")
                raise OSError("out of paper")
            super().abort(txid)

    async def test() -> None:
        node, stuck, t = FakeNode(), Stuck(), TxId.new()
        stuck.left.add(t)
        node.outcome = lambda method, txid: None if method == "postponed" else State.ABORTED
        async with serving(stuck, node):
            await async_until(lambda: not stuck.left)
        assert ("postponed", t) in node.asked

    run(test)


@pytest.mark.usefixtures("impatient")
def test_query_timeout_tries_next_node(bank: SqliteParticipant, monkeypatch: pytest.MonkeyPatch) -> None:
    set_worker_bounds(monkeypatch, query_timeout_s=0.02)
    ts = [TxId.new() for _ in range(2)]
    for t, key in zip(ts, ("alice", "bob"), strict=True):
        bank.prepare(t, [{"op": "add", "key": key, "amount": 1}])

    async def test() -> None:
        silent, node = FakeNode("silent"), FakeNode()
        silent.outcome = lambda method, txid: SILENCE
        node.outcome = lambda method, txid: State.COMMITTED
        async with serving(bank, silent, node):
            await async_until(lambda: bank.total() == 202)

    run(test)


@pytest.mark.usefixtures("impatient")
def test_in_doubt_branches_resolve_on_reconnect(bank: SqliteParticipant) -> None:
    async def test() -> None:
        node = FakeNode()
        node.outcome = lambda method, txid: State.COMMITTED
        async with serving(bank, node) as serving_worker:
            t = TxId.new()
            node.outcome = lambda method, txid: SILENCE
            assert await node.prepare(t, ADD, 20) == YES
            await async_until(lambda: bool(node.asked))
            await node.stop()
            await async_until(lambda: not serving_worker.ready.is_set())
            node.outcome = lambda method, txid: State.COMMITTED
            await node.start()
            await async_until(lambda: bank.finished(t) is Verdict.COMMIT)

    run(test)


@pytest.mark.usefixtures("impatient")
def test_sweep_finds_branches_of_another_instance(monkeypatch: pytest.MonkeyPatch) -> None:
    set_worker_bounds(monkeypatch, sweep_interval_s=0.02)

    async def test() -> None:
        gate, node = Gate(), FakeNode()
        node.outcome = lambda method, txid: State.COMMITTED
        async with serving(gate, node) as serving_worker:
            left = TxId.new()
            gate.left.add(left)
            await async_until(lambda: bool(node.asked) and not gate.left)
            await async_until(lambda: len(serving_worker._doubts) == 0)

    run(test)


def test_sweep_is_repeated_while_expired_branches_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    set_worker_bounds(monkeypatch, sweep_interval_s=3600, backlog_sweep_interval_s=0.01)

    class Aged(Gate):
        def _has_more_to_prune(self) -> bool:
            return self.calls.count("prepared") < 4

    async def test() -> None:
        participant = Aged()
        async with serving(participant, FakeNode()):
            await async_until(lambda: participant.calls.count("prepared") == 4)

    run(test)


@pytest.mark.usefixtures("impatient")
def test_sweep_finds_branch_of_failed_prepare() -> None:
    """An HTTP service has prepared the branch but answered 500, and the coordinator has crashed."""

    class Failing(Gate):
        def prepare(self, txid: TxId, payload: Payload) -> Vote:
            self.left.add(txid)
            raise ConnectionError("no answer")

    async def test() -> None:
        participant, node = Failing(), FakeNode()
        node.outcome = lambda method, txid: State.ABORTED
        async with serving(participant, node):
            assert isinstance(await node.prepare(TxId.new(), ADD, 50), RpcError)
            await async_until(lambda: not participant.left)

    run(test)


@pytest.mark.parametrize(
    "error",
    [
        Unavailable("not connected to any node"),
        Overloaded("too much"),
        RpcError("unavailable", "not connected to any node"),
    ],
)
def test_prepare_error_is_reported_as_internal(error: RaftcoordError) -> None:
    """A step that calls another cluster may raise an error of raftcoord's client after half of its work."""

    class Calling(Gate):
        def prepare(self, txid: TxId, payload: Payload) -> Vote:
            self.left.add(txid)
            raise error

    async def test() -> None:
        participant, node = Calling(), FakeNode()
        async with serving(participant, node):
            answer = await node.prepare(TxId.new(), ADD)
            assert (answer.code, answer.message) == ("internal", str(error))

    run(test)


@pytest.mark.parametrize("items", [limits.PAYLOAD_ITEMS_MAX, 1_000_000])
def test_invalid_result_keeps_connection_open(items: int) -> None:
    class Generous(Gate):
        def prepare(self, txid: TxId, payload: Payload) -> Vote:
            return Vote.yes([0] * items)

    async def test() -> None:
        node = FakeNode()
        async with serving(Generous(), node):
            answer = await node.prepare(TxId.new(), ADD)
            assert answer.code == "internal"
            assert "return a reference to the content instead" in answer.message
        assert len(node.hellos) == 1

    run(test)


def test_expired_timer_can_be_rescheduled() -> None:
    """This happens if too many branches wait. uvloop's timer then has no time, which must not stop
    the participant.
    """

    async def test() -> None:
        gone_off: list[int] = []
        async with serving(Gate(), FakeNode()) as serving_worker:
            for number in range(3):
                serving_worker._agenda.set_timer("ask", 0.0, lambda number=number: gone_off.append(number))
            await async_until(lambda: bool(gone_off))
            assert gone_off == [0]

    run(test)


def test_branches_finished_elsewhere_are_not_queried(monkeypatch: pytest.MonkeyPatch) -> None:
    set_worker_bounds(monkeypatch, sweep_interval_s=0.02)

    async def test() -> None:
        gate, node = Gate(), FakeNode()
        gate.left.add(TxId.new())
        async with serving(gate, node) as serving_worker:
            await async_until(lambda: len(serving_worker._doubts) == 1)
            gate.left.clear()
            await async_until(lambda: len(serving_worker._doubts) == 0)

    run(test)


def test_outcome_is_retried_until_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    class Reluctant(Gate):
        refusals = 3

        def commit(self, txid: TxId) -> None:
            if self.refusals:
                self.refusals -= 1
                raise StorageError("no room yet")
            super().commit(txid)

    async def test() -> None:
        bank, node = Reluctant(), FakeNode()
        bank.left.add(TxId.new())
        node.outcome = lambda method, txid: State.COMMITTED
        async with serving(bank, node):
            await async_until(lambda: not bank.left)
        assert [method for method, _ in node.asked].count("status") == 4

    run(test)


@pytest.mark.parametrize("threads", [1, 2])
def test_failed_outcome_reports_its_duration_without_its_wait(tmp_path: Path, threads: int) -> None:
    has_begun = threading.Event()
    may_continue = threading.Event()

    class Shop(DatabaseParticipant):
        concurrency = threads

        def reserve(self, db: Any, waits: bool) -> None:
            if waits:
                has_begun.set()
                assert may_continue.wait(60)

        def confirm(self, db: Any, waits: bool) -> None:
            time.sleep(0.02)
            raise KeyError("price")

        def cancel(self, db: Any, waits: bool) -> None:
            pass

    async def test() -> None:
        node = FakeNode()
        with closing(Shop("bank-a", f"sqlite:///{tmp_path}/shop.db")) as shop:
            async with serving(shop, node):
                await node.prepare(txid := TxId.new(), False)
                slow = [asyncio.create_task(node.prepare(TxId.new(), True)) for _ in range(threads)]
                await async_until(has_begun.is_set)
                began = time.monotonic()
                asyncio.get_running_loop().call_later(0.3, may_continue.set)
                error = await node.ask("commit", txid)
                waited_ms = 200 if threads == 1 else 0  # a second thread begins early, and waits for SQLite's lock
                assert 20 <= error.detail[TOOK_MS] <= 1000 * (time.monotonic() - began) - waited_ms
                await asyncio.gather(*slow)

    run(test)


def abort_on_resolve(method: str, txid: TxId) -> State:
    return State.ABORTED if method == "resolve" else State.UNDECIDED


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("has_voted", [True, False])
def test_coordinator_disconnect_triggers_resolve(has_voted: bool) -> None:
    """The branch first asks every other node whether it runs the transaction."""

    async def test() -> None:
        gate, coordinator, others = Gate(), FakeNode("n1"), [FakeNode("n2"), FakeNode("n3")]
        for node in others:
            node.outcome = abort_on_resolve
        async with serving(gate, coordinator, *others) as worker:
            gate.open.clear()
            voting = asyncio.create_task(coordinator.prepare(TxId.new(), None, 600_000))  # ten minutes are left
            await async_until(gate.entered.is_set)
            if has_voted:
                gate.open.set()
                assert await voting == YES
            await coordinator.stop()
            await voting
            await async_until(lambda: len(worker._nodes.list_connections()) == 2)
            gate.open.set()
            await async_until(lambda: any(isinstance(each, Abort) for batch in gate.batches for each in batch))
        assert [node.asked[0][0] for node in others] == ["status", "status"]
        assert [method for node in others for method, _ in node.asked].count("resolve") == 1

    run(test)


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("sign", ["status", "prepare"])
def test_orphaned_branch_waits_for_second_coordinator(bank: SqliteParticipant, sign: str) -> None:
    """The second coordinator either reports that it runs the transaction, or repeats the prepare."""

    async def test() -> None:
        first, second, other = FakeNode("n1"), FakeNode("n2"), FakeNode("n3")
        other.outcome = abort_on_resolve
        txid = TxId.new()
        async with serving(bank, first, second, other):
            assert await first.prepare(txid, ADD, 600_000) == YES
            if sign == "prepare":
                assert await second.prepare(txid, ADD, 600_000) == YES
            else:
                second.outcome = lambda method, txid: [int(State.UNDECIDED), RUNNING_HERE_REASON, "", 1, 1]
            await first.stop()
            if sign == "prepare":
                await asyncio.sleep(0.3)  # far longer than a search
                assert not second.asked
            else:
                await async_until(lambda: len(second.asked) + len(other.asked) > limits.MEMBERS_MAX + 1)
            assert "resolve" not in [method for method, _ in second.asked + other.asked]
            await second.stop()
            await async_until(lambda: bank.finished(txid) is Verdict.ABORT)
        assert bank.balance("alice") == 100

    run(test)

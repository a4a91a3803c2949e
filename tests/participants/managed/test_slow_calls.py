"""A slow call delays only itself, and has no other limit than the documented ones."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import Env, wall_ms
from raftcoord.errors import AbortCause
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Abort, Commit, ParticipantFailed, Prepare
from raftcoord.participants.interface.clusters import split_by_cluster
from raftcoord.participants.sql import connections
from raftcoord.participants.steps import RemoteStep
from raftcoord.participants.worker import Worker
from raftcoord.rpc.codes import RpcError
from raftcoord.types import TxId, Vote, VoteKind
from tests.participants import seat_participant
from tests.participants.worker.fake_node import FakeNode, listening, running, serving
from tests.support.until import async_until

YES = [int(VoteKind.YES), ""]


class Flights(RemoteStep):
    """``do`` of "slow" waits for ``gate``. ``undo`` of "down" fails once, and then waits for ``gate``."""

    def __init__(self, directory: Path) -> None:
        super().__init__("flights", f"sqlite:///{directory}/flights.db")
        self.gate = threading.Event()
        self.calls: list[str] = []
        self.failed: set[TxId] = set()
        self.is_listing_slow = False

    def do(self, txid: TxId, payload: Any) -> None:
        self.calls.append(f"do {payload}")
        if payload == "slow":
            self.gate.wait(60)

    def undo(self, txid: TxId, payload: Any, result: Any) -> None:
        if payload == "down" and txid not in self.failed:
            self.failed.add(txid)
            raise TimeoutError("the airline does not answer")
        self.calls.append(f"undo {payload}")
        if payload == "down":
            self.gate.wait(60)

    def prepared(self) -> Any:
        found = super().prepared()
        if self.is_listing_slow:
            self.calls.append("list")
            self.gate.wait(60)
        return found


@pytest.fixture
def flights(tmp_path: Path) -> Iterator[Flights]:
    with closing(Flights(tmp_path)) as made:
        yield made
        made.gate.set()


def test_slow_call_delays_only_its_own_txid(flights: Flights) -> None:
    async def test() -> None:
        node, txid = FakeNode(), TxId.new()
        async with serving(flights, node):
            slow = asyncio.create_task(node.prepare(txid, "slow"))
            await async_until(lambda: flights.calls)
            abort = asyncio.create_task(node.ask("abort", txid))
            assert await node.prepare(TxId.new(), "quick") == YES
            assert (slow.done(), flights.calls) == (False, ["do slow", "do quick"])
            flights.gate.set()
            assert (await slow, await abort, flights.calls[2:]) == (YES, True, ["undo slow"])

    asyncio.run(test())


def test_concurrent_duplicate_prepares_run_step_once(flights: Flights) -> None:
    async def test() -> None:
        nodes, txid = (FakeNode("n1"), FakeNode("n2")), TxId.new()
        async with serving(flights, *nodes) as worker:
            votes = asyncio.gather(*(node.prepare(txid, "slow") for node in nodes))
            await async_until(lambda: flights.calls and len(worker._requests._running) == 2)
            flights.gate.set()
            assert (await votes, flights.calls) == ([YES, YES], ["do slow"])

    asyncio.run(test())


def test_retries_use_at_most_half_the_threads(flights: Flights) -> None:
    async def test() -> None:
        node, txids = FakeNode(), [TxId.new() for _ in range(10)]
        async with serving(flights, node):
            for txid in txids:
                assert await node.prepare(txid, "down") == YES
                assert isinstance(await node.ask("abort", txid), RpcError)
            retries = asyncio.gather(*(node.ask("abort", txid) for txid in txids * 2))
            await async_until(lambda: flights.calls.count("undo down") >= 4)
            assert await node.prepare(TxId.new(), "quick") == YES
            assert flights.calls.count("undo down") == 4
            flights.gate.set()
            assert await retries == [True] * 20
            assert flights.calls.count("undo down") == 10

    asyncio.run(test())


def test_slow_call_does_not_delay_another_cluster(flights: Flights) -> None:
    async def test() -> None:
        nodes = [
            FakeNode(cluster=f"{number:016x}", cluster_name=name) for number, name in enumerate(("east", "west"), 1)
        ]
        async with listening(*nodes):
            with ThreadPoolExecutor(1) as shared:
                east, west = (
                    Worker(part, "flights", [node.address], Env.real(), executor=shared)
                    for part, node in zip(split_by_cluster(flights, ["east", "west"]), nodes, strict=True)
                )
                txid = TxId.new()
                async with running(east):
                    slow = asyncio.create_task(nodes[0].prepare(txid, "slow"))
                    await async_until(lambda: flights.calls)
                    async with running(west):  # it joins during the slow call
                        assert await nodes[1].prepare(txid, "quick") == YES
                    assert not slow.done()
                    flights.gate.set()
                    assert await slow == YES

    asyncio.run(test())


def test_sweep_does_not_disturb_running_calls(flights: Flights) -> None:
    async def test() -> None:
        node, slow_txid, quick_txid = FakeNode(), TxId.new(), TxId.new()
        async with serving(flights, node) as worker:
            slow = asyncio.create_task(node.prepare(slow_txid, "slow"))
            await async_until(lambda: flights.calls)
            await worker._sweeps.run(None)  # type: ignore[arg-type]
            assert slow_txid not in worker._doubts, "it would be resolved long before its deadline"
            flights.is_listing_slow = True
            worker._agenda.request("sweep")
            await async_until(lambda: "list" in flights.calls)
            assert await node.prepare(quick_txid, "quick") == YES
            flights.gate.set()
            assert await slow == YES
            await async_until(lambda: worker._sweeps._task is None)
            assert worker._doubts.txids() == {slow_txid, quick_txid}

    asyncio.run(test())


def test_stopping_worker_replies_to_running_calls(flights: Flights) -> None:
    async def test() -> None:
        node = FakeNode()
        async with serving(flights, node) as worker:
            slow = asyncio.create_task(node.prepare(TxId.new(), "slow"))
            await async_until(lambda: flights.calls)
            worker.stop()
            asyncio.get_running_loop().call_later(0.05, flights.gate.set)
            assert await slow == YES

    asyncio.run(test())


class Sleeper(DatabaseParticipant):
    """The payload has the seconds that each phase takes."""

    calls = 0

    def sleep(self, connection: Any, seconds: float) -> None:
        self.calls += 1
        if type(connection).__module__ == "sqlite3":
            threading.Event().wait(seconds)
        else:
            connection.execute("SELECT pg_sleep(%s)", [seconds])

    def reserve(self, connection: Any, payload: Any) -> None:
        self.sleep(connection, payload[0])

    def confirm(self, connection: Any, payload: Any) -> None:
        self.sleep(connection, payload[1])

    def cancel(self, connection: Any, payload: Any) -> None:
        self.calls += 1
        raise OSError("the printer is out of paper")


def test_reply_does_not_wait_for_later_slow_calls(tmp_path: Path) -> None:
    with closing(Sleeper("sleeper", seat_participant.url_in(tmp_path))) as sleeper:
        sleeper._start_threads(lambda: None)
        first, second = (Prepare(TxId.new(), [0.06, 0], wall_ms() + 60_000) for _ in range(2))
        assert sleeper.run([first, second]) == [(first, Vote.yes())]
        assert sleeper.due_ms() is not None
        assert sleeper.run([]) == [(second, Vote.yes())]


def test_failed_abort_is_not_retried_within_same_batch(tmp_path: Path) -> None:
    with closing(Sleeper("sleeper", seat_participant.url_in(tmp_path))) as sleeper:
        txid = TxId.new()
        sleeper.prepare(txid, [0, 0])
        replies = sleeper.run([Abort(txid), Prepare(TxId.new(), [0, 0], wall_ms() + 60_000)])
        assert ([type(reply) for _, reply in replies], sleeper.calls) == ([ParticipantFailed, Vote], 3)


def test_functions_obey_deadline_and_outcome_timeout(
    postgresql: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setenv(seat_participant.SERVER, postgresql.url("{}"))
    with closing(Sleeper("sleeper", seat_participant.url_in(tmp_path))) as sleeper:
        txid = TxId.new()
        ((_, vote),) = sleeper.run([Prepare(TxId.new(), [5, 0], wall_ms() + 500)])
        assert isinstance(vote, Vote)
        assert (vote.cause, sleeper.calls) == (AbortCause.NO_ANSWER, 1)
        assert "reserve of participant sleeper ran longer than" in caplog.text

        monkeypatch.setattr(
            connections, "STATEMENT_TIMEOUT_S", 0.4
        )  # the limit of raftcoord's own statements does not apply
        assert sleeper.run([Prepare(txid, [0.6, 5], wall_ms() + 120_000)])[0][1] == Vote.yes()

        monkeypatch.setattr(Sleeper, "outcome_timeout", 0.1)
        assert "raise outcome_timeout of Sleeper" in str(sleeper.run([Commit(txid)])[0][1])
        assert "confirm of participant sleeper ran longer than 0.1 s, and was rolled back" in caplog.text
        assert sleeper.calls == 3

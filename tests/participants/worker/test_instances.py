"""Several instances of a participant: one stops or loses its store, and no request is lost."""

import sqlite3
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, Declined, StorageError, TxId, testing
from raftcoord.participants import worker
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit
from raftcoord.participants.interface.votes import VoteNo
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sql.requests import run_queue
from tests.participants.worker.bounds import set_worker_bounds
from tests.support.until import until

Start = Callable[["Stock"], Callable[[], None]]


class Stock(DatabaseParticipant):
    def __init__(self, directory: Path) -> None:
        self.is_down = False
        super().__init__("stock", f"sqlite:///{directory}/stock.db")
        self.reserved: list[str] = []
        self.may_run, self.is_waiting = threading.Event(), threading.Event()
        self.may_run.set()

    def _serve_as_group(self, batch: Any) -> Any:
        """Serve one request at a time, so that the others stay queued."""
        if self.is_down:
            return [(request, StorageError("no route to the store")) for request in batch]
        return self._serve_each(batch[:1])

    def _attempt_prepare(self, request: Any) -> Any:
        self.is_waiting.set()
        assert self.may_run.wait(30)
        return super()._attempt_prepare(request)

    def state_trouble(self) -> str:
        return "no route to the store" if self.is_down else ""

    def reserve(self, connection: Any, payload: str) -> None:
        self.reserved.append(payload)
        if payload == "sold out":
            raise VoteNo(payload)

    def confirm(self, connection: Any, payload: str) -> None: ...

    def cancel(self, connection: Any, payload: str) -> None: ...


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    set_worker_bounds(monkeypatch, outage_sweep_interval_s=0.02)
    with testing.cluster() as cluster, cluster.client() as client:
        monkeypatch.setenv("RAFTCOORD_URL", f"raftcoord://{cluster.config.nodes[0].client}")
        yield client


@pytest.fixture
def workers(monkeypatch: pytest.MonkeyPatch) -> list[worker.Worker]:
    """The workers that have started."""
    started: list[worker.Worker] = []
    run = worker.Worker.run

    async def record_and_run(self: worker.Worker) -> None:
        started.append(self)
        await run(self)

    monkeypatch.setattr(worker.Worker, "run", record_and_run)
    return started


@pytest.fixture
def start(client: Client, workers: list[worker.Worker]) -> Iterator[Start]:
    def start(stock: Stock) -> Callable[[], None]:
        count = len(workers)
        stop = stack.callback(serve_in_thread(stock, "stock"))
        until(lambda: len(workers) > count and workers[count].ready.is_set())
        return stop

    with ExitStack() as stack:
        yield start


def order(client: Client, method: str, payload: str) -> bool:
    """Return whether the order succeeded. Only a no vote may fail it."""
    if method == "call":
        try:
            with client.transaction() as tx:
                tx.call("stock", payload)
        except Declined:
            return False
        return True
    outcome = getattr(client, method)({"stock": payload})
    assert outcome or outcome.reason == "sold out"
    return bool(outcome)


@pytest.mark.parametrize("method", ["submit", "saga", "call"])
@pytest.mark.part("quick")
def test_stopping_instance_finishes_running_prepare_and_returns_queued_ones(
    method: str, client: Client, start: Start, workers: list[worker.Worker], tmp_path: Path
) -> None:
    old, new = Stock(tmp_path), Stock(tmp_path)
    old.may_run.clear()
    stop = start(old)
    with ThreadPoolExecutor(4) as pool:
        running = pool.submit(order, client, method, "running")
        assert old.is_waiting.wait(30)
        queued = [pool.submit(order, client, method, payload) for payload in ("queued", "sold out")]
        until(lambda: len(workers[0]._requests._waiting) == 2)
        start(new)
        pool.submit(stop)
        try:
            assert [each.result(10) for each in queued] == [True, False]
            assert order(client, method, "later")
        finally:
            old.may_run.set()
        assert running.result()
    assert old.reserved == ["running"]


@pytest.mark.parametrize("concurrency", [1, 2])
def test_stopping_participant_returns_its_own_queue(
    concurrency: int,
    client: Client,
    start: Start,
    workers: list[worker.Worker],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A call raises Declined only if the node can be sure that the first instance has not prepared it."""
    monkeypatch.setattr(Stock, "concurrency", concurrency)
    old, may_start = Stock(tmp_path), threading.Event()
    run = old.run
    monkeypatch.setattr(old, "run", lambda batch: may_start.wait(30) and run(batch))
    stop = start(old)
    with ThreadPoolExecutor(7) as pool:
        first = pool.submit(order, client, "call", "sold out")
        until(lambda: workers[0]._requests._running)
        queued = [pool.submit(order, client, "call", "sold out") for _ in range(5)]
        until(lambda: len(workers[0]._requests._waiting) == 5)
        monkeypatch.setattr(old, "due_ms", old.may_run.clear)  # blocks the second batch
        if concurrency > 1:
            old.may_run.clear()
        may_start.set()
        until(lambda: not workers[0]._requests._waiting)
        start(Stock(tmp_path))
        pool.submit(stop)
        until(lambda: workers[0]._is_stopping)
        if concurrency > 1:
            until(lambda: len(old._current_branches.source.branches) == concurrency)
        old.may_run.set()
        assert not any(each.result() for each in (first, *queued))
    assert len(old.reserved) == 2


@pytest.mark.parametrize("method", ["submit", "saga", "call"])
def test_outage_of_one_instance_fails_no_order(method: str, client: Client, start: Start, tmp_path: Path) -> None:
    first, second = Stock(tmp_path), Stock(tmp_path)
    start(first)
    start(second)
    first.is_down = True
    assert all(order(client, method, "during") for _ in range(3))
    assert second.reserved == ["during"] * 3
    first.is_down = False
    until(lambda: order(client, method, "after") and first.reserved)


def test_instance_logs_a_function_that_hangs(
    client: Client, start: Start, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    set_worker_bounds(monkeypatch, hang_warning_s=0.1)
    stock = Stock(tmp_path)
    start(stock)
    assert order(client, "submit", "quick")
    stock.may_run.clear()
    try:
        outcome = client.submit({"stock": "hangs"}, timeout=0.5)
        until(lambda: f"has not finished the prepare of transaction {outcome.txid}" in caplog.text)
    finally:
        stock.may_run.set()


def test_repeated_outcome_waits_only_once_for_a_lock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with closing(Stock(tmp_path)) as stock, closing(sqlite3.connect(tmp_path / "stock.db")) as hanging:
        txid, tries = TxId.new(), []
        stock.prepare(txid, "tea")
        stock._start_threads(lambda: None)
        monkeypatch.setattr(
            "raftcoord.participants.database.run_queue", lambda *given: tries.append(given) or run_queue(*given)
        )
        hanging.execute("BEGIN IMMEDIATE")
        for expected in (4, 5):
            [(_, reply)] = stock.run([Commit(txid)])
            assert isinstance(reply, StorageError)
            assert len(tries) == expected
        hanging.rollback()
        assert [reply for _, reply in stock.run([Commit(txid)])] == [None]

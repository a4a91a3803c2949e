"""A batch adapts its window to its participants. All tests but the last run on a virtual clock."""

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

import pytest

from raftcoord import AbortCause, TxId, testing
from raftcoord.client.batch_window import BatchWindow
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.rpc.connection import Connection
from tests.client.scripted_node import ScriptedNode, aborted, client_of, cluster, committed
from tests.support.memory import MemoryLoop
from tests.support.until import until

DECISION_S = 0.002
WIDEST = 64


@dataclass
class Shop:
    """A participant with a queue. ``function_s`` gives the duration of a function from the number of votes so far."""

    function_s: Callable[[int], float]
    threads: int
    has_outcomes_first: bool = False
    votes: int = 0
    running: int = 0
    queue: deque[tuple[bool, Callable[[], bool], Callable[[], None]]] = field(default_factory=deque)

    def add(self, is_outcome: bool, has_work: Callable[[], bool], then: Callable[[], None]) -> None:
        self.queue.append((is_outcome, has_work, then))
        self._start()

    def _start(self) -> None:
        while self.queue and self.running < self.threads:
            outcomes = (each for each in self.queue if each[0] and self.has_outcomes_first)
            request = next(outcomes, self.queue[0])
            self.queue.remove(request)
            is_outcome, has_work, then = request
            self.running += 1
            self.votes += not is_outcome
            seconds = self.function_s(self.votes) if has_work() else 0
            asyncio.get_running_loop().call_later(seconds, self._end, then)

    def _end(self, then: Callable[[], None]) -> None:
        self.running -= 1
        then()
        self._start()


class ShopNode(ScriptedNode):
    """Coordinates the transactions of ``shop``, and aborts those whose vote is late."""

    shop: Shop

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.open: set[bytes] = set()
        self.open_max = 0
        self.timeouts = 0
        self.commits: list[int] = []
        self.slowest_s = 0.0

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        if method == "submit":
            self._submit(partial(conn.reply, request_id), *params[:3])
        elif method == "finish":
            self.shop.add(True, lambda: False, lambda: conn.reply(request_id, True))
        else:
            super().on_request(conn, request_id, method, params)

    def _submit(self, reply: Callable[[Any], None], txid: bytes, payloads: dict[str, int], timeout_ms: int) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()

        def time_out() -> None:
            self.open.remove(txid)
            self.timeouts += 1
            reply([*aborted("too late", "shop"), AbortCause.NO_ANSWER.value, None])

        def commit() -> None:
            self.commits.append(payloads["shop"])
            self.slowest_s = max(self.slowest_s, loop.time() - began)
            self.shop.add(True, lambda: True, lambda: None)
            reply(committed())

        def on_vote() -> None:
            if txid in self.open:
                self.open.remove(txid)
                timer.cancel()
                loop.call_later(DECISION_S, commit)

        timer = loop.call_later(timeout_ms / 1000, time_out)
        self.open.add(txid)
        self.open_max = max(self.open_max, len(self.open))
        self.shop.add(False, lambda: txid in self.open, on_vote)


@dataclass
class Run:
    node: ShopNode
    failed: int
    seconds: float


def run_batch(shop: Shop, lines: int, *, has_txids: bool = False, **options: Any) -> Run:
    async def scene() -> Run:
        async with cluster(1, ShopNode) as nodes, client_of(nodes, grace=2) as client:
            node = cast("ShopNode", nodes[0])
            node.shop = shop
            items = [(TxId.new() if has_txids else None, {"shop": line}) for line in range(lines)]
            clock = asyncio.get_running_loop().time
            began = clock()
            results = [each async for each in client.submit_many(items, **options)]
            assert sorted(node.commits) == [line for line, result in enumerate(results) if result]
            return Run(node, lines - len(node.commits), clock() - began)

    with asyncio.Runner(loop_factory=MemoryLoop) as runner:
        return runner.run(scene())


either_order = pytest.mark.parametrize("has_outcomes_first", [False, True])
default_timeouts = pytest.mark.parametrize("timeout", [5, 10], ids=["library", "command"])


@either_order
@default_timeouts
@pytest.mark.parametrize("threads", [1, 8])
@pytest.mark.parametrize("function_s", [0.001, 0.05, 1, 2])
def test_steady_participant_is_kept_busy_without_timeouts(
    function_s: float, threads: int, timeout: float, has_outcomes_first: bool
) -> None:
    lines = 300
    run = run_batch(Shop(lambda _: function_s, threads, has_outcomes_first), lines, has_txids=True, timeout=timeout)
    assert run.node.timeouts == 0
    assert run.seconds < 1.25 * lines * 2 * function_s / threads + 0.02


@either_order
@pytest.mark.parametrize("threads", [1, 8])
@pytest.mark.parametrize(("before_s", "after_s"), [(0.001, 0.05), (0.001, 1), (0.001, 2), (0.05, 2), (1, 3)])
def test_batch_finishes_after_slowdown(before_s: float, after_s: float, threads: int, has_outcomes_first: bool) -> None:
    shop = Shop(lambda votes: before_s if votes < 150 else after_s, threads, has_outcomes_first)
    assert run_batch(shop, 300).failed == 0


def test_item_that_times_out_behind_the_previous_confirm_is_repeated() -> None:
    assert run_batch(Shop(lambda _: 4, threads=1), 20).failed == 0


def test_window_widens_after_speedup() -> None:
    run = run_batch(Shop(lambda votes: 2 if votes < 10 else 0.001, threads=1), 300)
    assert run.node.open_max > WIDEST - 4


@default_timeouts
@pytest.mark.parametrize("function_s", [0.05, 1, 2, 3, 4.5])
@pytest.mark.parametrize("fast_lines", [0, 100])
def test_slow_parallel_participant_gets_widest_window(function_s: float, fast_lines: int, timeout: float) -> None:
    shop = Shop(lambda votes: 0.001 if votes < fast_lines else function_s, threads=1000)
    run = run_batch(shop, 1500, timeout=timeout)
    assert run.node.timeouts == 0
    assert run.node.open_max == WIDEST
    assert run.seconds < 2.5 * 1500 * function_s / WIDEST


@pytest.mark.parametrize("function_s", [0.02, 0.05])
def test_long_timeout_does_not_lengthen_the_queue(function_s: float) -> None:
    run = run_batch(Shop(lambda _: function_s, threads=1), 600, concurrency=600, timeout=60)
    assert run.node.slowest_s < 1.5


@pytest.mark.parametrize("options", [{"has_txids": True}, {"attempts": 1}])
def test_item_with_txid_or_attempts_is_not_repeated(options: dict[str, Any]) -> None:
    run = run_batch(Shop(lambda votes: 0.001 if votes < 100 else 2, threads=1), 300, **options)
    assert 0 < run.failed == run.node.timeouts <= WIDEST + 2


def test_item_that_times_out_alone_is_not_repeated() -> None:
    run = run_batch(Shop(lambda _: 6, threads=8), 3)
    assert run.failed == run.node.timeouts == 3


def test_hung_participant_does_not_keep_the_window_narrow() -> None:
    run = run_batch(Shop(lambda _: 1e6, threads=1), 200)
    assert run.failed == run.node.timeouts == 200
    assert run.node.open_max == WIDEST


def finish_round(window: BatchWindow, latency_s: float) -> None:
    """Fill the window, and finish its items. A window of one needs two such calls."""
    for slot in [window.start() for _ in range(window.size)]:
        window.record_latency(slot, latency_s)
        window.release()


def open_window() -> BatchWindow:
    window = BatchWindow(WIDEST, timeout_s=5)
    finish_round(window, 0.005)
    finish_round(window, 0.005)
    return window


def test_two_fast_items_open_the_window() -> None:
    assert open_window().size == WIDEST


def test_one_slow_item_does_not_narrow_the_window() -> None:
    window = open_window()
    window.record_latency(window.start(), 4)
    assert window.size == WIDEST


def test_slow_input_does_not_widen_the_window_beyond_its_evidence() -> None:
    window = BatchWindow(WIDEST, timeout_s=5)
    for _ in range(200):
        window.record_latency(window.start(), 0.25)
        window.release()
    assert window.size == 5


@pytest.mark.parametrize("has_keys", [False, True])
def test_batch_finishes_after_real_participant_stalls(tmp_path: Path, has_keys: bool) -> None:
    timeout_s = 0.8
    stalls = {20: 2.2 * timeout_s}  # longer than a key's attempt and the wait for its abort
    confirmed: list[int] = []

    class Stalling(DatabaseParticipant):
        def reserve(self, connection: Any, payload: Any) -> None:
            time.sleep(stalls.pop(payload, 0))

        def confirm(self, connection: Any, payload: Any) -> None:
            confirmed.append(payload)

        def cancel(self, connection: Any, payload: Any) -> None: ...

    with closing(Stalling("shop", f"sqlite:///{tmp_path}/shop.db")) as shop, testing.cluster() as nodes:
        nodes.serve(shop, "shop")
        client = nodes.client()
        assert client.submit({"shop": 0}, timeout=60)  # so that the short timeout does not include connecting
        items = [((f"line {line}", None) if has_keys else None, {"shop": line}) for line in range(1, 40)]
        assert all(client.submit_many(items, timeout=timeout_s))
        until(lambda: len(confirmed) >= 40)
        assert sorted(confirmed) == list(range(40))

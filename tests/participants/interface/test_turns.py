"""Clients take turns in the queue of every kind of participant."""

import asyncio
import random
import threading
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial, wraps
from pathlib import Path
from typing import Any

import pytest

from raftcoord._internal.env import wall_ms
from raftcoord.api.http_service import Service
from raftcoord.api.messages.client_tags import NO_CLIENT
from raftcoord.core.turns import Turns
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.http import participant as http_participant
from raftcoord.participants.interface import Abort, Commit, Participant, Prepare, Reply, Request, queue_order
from raftcoord.participants.interface.clusters import ClusterPart
from raftcoord.participants.interface.queue_order import HeldPrepares, sort_into_turns
from raftcoord.participants.sql import requests as sql_requests
from raftcoord.participants.worker import Worker
from raftcoord.rpc.codes import RpcError
from raftcoord.types import Payload, TxId, Vote, VoteKind
from tests.participants.http.shop_service import ShopService
from tests.participants.worker.bounds import set_worker_bounds
from tests.participants.worker.fake_node import FakeNode, serving
from tests.support.until import async_until

JOB, SHOP = 1, 2
YES = [int(VoteKind.YES), ""]


class Calls:
    """Records the calls of a participant's functions. The call for the payload "gate" waits for ``gate``."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.gate = threading.Event()

    def record(self, function: str, payload: Any) -> None:
        self.names.append(f"{function} {payload}")
        if payload == "gate":
            assert self.gate.wait(60)


class Stock(DatabaseParticipant):
    def __init__(self, directory: Path, calls: Calls) -> None:
        super().__init__("stock", f"sqlite:///{directory}/stock.db")
        self.calls = calls

    def reserve(self, db: Any, payload: str) -> None:
        self.calls.record("vote", payload)

    def confirm(self, db: Any, payload: str) -> None:
        self.calls.record("commit", payload)

    def cancel(self, db: Any, payload: str) -> None:
        self.calls.record("abort", payload)


class ThreadedStock(Stock):
    """Uses the queue of a participant with threads. It has only one, so that the order of its calls is fixed."""

    def __init__(self, directory: Path, calls: Calls) -> None:
        super().__init__(directory, calls)
        self._has_threads = True


class CustomStock(Participant):
    def __init__(self, directory: Path, calls: Calls) -> None:
        self.calls = calls
        self.payloads: dict[TxId, Payload] = {}

    def join(self, cluster: str) -> None: ...

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        self.calls.record("vote", payload)
        self.payloads[txid] = payload
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        self.calls.record("commit", self.payloads.pop(txid))

    def abort(self, txid: TxId) -> None:
        self.calls.record("abort", self.payloads.pop(txid))

    def prepared(self) -> Collection[TxId]:
        return list(self.payloads)


class BatchedStock(CustomStock):
    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        return super().run(batch)


class DeferringStock(CustomStock):
    """Keeps each prepare in its own queue, and answers them in order while it has ``permits``."""

    def __init__(self, directory: Path, calls: Calls) -> None:
        super().__init__(directory, calls)
        self.received: list[Prepare] = []
        self.permits = 0
        self._answered = 0

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        self.received += [each for each in batch if isinstance(each, Prepare)]
        due = self.received[self._answered : self.permits]
        self._answered += len(due)
        return super().run([*due, *(each for each in batch if not isinstance(each, Prepare))])

    def due_ms(self) -> int | None:
        return wall_ms() + 5

    async def wait_for_prepare(self, name: str) -> list[Payload]:
        """Wait until the prepare ``name`` has arrived, and return the names of all that have."""
        await async_until(lambda: any(each.payload == name for each in self.received))
        return [each.payload for each in self.received]


class HttpStock(http_participant.HttpParticipant):
    """Sends an order for one tea to a real service, whatever the payload is."""

    def __init__(self, service: ShopService, calls: Calls) -> None:
        super().__init__(Service(service.url, b""))
        self.calls = calls

    def _prepare(self, txid: TxId, payload: Payload, timeout_s: float) -> Vote:
        self.calls.record("vote", payload)
        return super()._prepare(txid, {"name": "tea", "amount": 1}, timeout_s)


KINDS = [Stock, ThreadedStock, CustomStock, BatchedStock]


class Scene:
    """A participant with two nodes. ``requests`` has the replies to what ``send`` has sent."""

    def __init__(self, calls: Calls, nodes: Sequence[FakeNode], serving_worker: Worker) -> None:
        self.calls = calls
        self.nodes = nodes
        self.worker = serving_worker
        self.txids: dict[str, TxId] = {}
        self.requests: list[asyncio.Task[Any]] = []

    async def send(self, method: str, name: str, *params: Any, node: int = 0) -> None:
        """Send a request for the transaction ``name``, and wait until it has arrived."""
        txid = self.txids.setdefault(name, TxId.new())
        self.requests.append(asyncio.create_task(self.nodes[node].ask(method, txid, *params)))
        await asyncio.sleep(0)
        await self.nodes[node].ask_bad()

    async def prepare(self, name: str, client: int, node: int = 0) -> None:
        await self.send("prepare", name, name, 60_000, False, client, node=node)

    async def block(self) -> None:
        """Finish the earlier requests, and make the participant wait in a request of the job."""
        await asyncio.gather(*self.requests)
        await self.prepare("gate", JOB)
        await async_until(lambda: "vote gate" in self.calls.names)

    async def release(self) -> list[str]:
        """Let the participant continue, and return its further calls."""
        if isinstance(participant := self.worker._get_participant(), ThreadedStock):
            branches = participant._parts[""].source.branches
            open_count = sum(not each.done() for each in self.requests)
            await async_until(lambda: sum(map(len, tuple(branches.values()))) == open_count)
        self.calls.gate.set()
        assert all(reply in (YES, True) for reply in await asyncio.gather(*self.requests))
        return self.calls.names[self.calls.names.index("vote gate") + 1 :]


def in_event_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    @wraps(test)
    def run(**arguments: Any) -> None:
        asyncio.run(test(**arguments))

    return run


@pytest.fixture(autouse=True)
def slow_functions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every call count as slow, so that it ends its batch."""
    monkeypatch.setattr(sql_requests, "GROUP_COMMIT_S", 0)
    set_worker_bounds(monkeypatch, batch_s=0)


@asynccontextmanager
async def open_scene(participant: Any, served: Participant | None = None) -> AsyncIterator[Scene]:
    nodes = FakeNode("n1"), FakeNode("n2")
    with closing(participant):
        async with serving(served or participant, *nodes) as serving_worker:
            await async_until(lambda: all(link.conn for link in serving_worker._nodes._links))
            try:
                yield Scene(participant.calls, nodes, serving_worker)
            finally:
                participant.calls.gate.set()


@pytest.mark.parametrize("kind", KINDS)
@in_event_loop
async def test_clients_take_turns(tmp_path: Path, kind: Any) -> None:
    async with open_scene(kind(tmp_path, Calls())) as scene:
        await scene.block()
        for number in range(4):
            await scene.prepare(f"j{number}", JOB, node=number % 2)
        for number in range(2):
            await scene.prepare(f"s{number}", SHOP)
        assert await scene.release() == ["vote j0", "vote s0", "vote j1", "vote s1", "vote j2", "vote j3"]


@in_event_loop
async def test_clients_take_turns_at_an_http_service(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http_participant, "CALLS_MAX", 1)
    service = ShopService(tmp_path / "stock.db")
    participant = HttpStock(service, Calls())
    try:
        async with open_scene(participant) as scene:
            await scene.block()
            for name, client in ("j0", JOB), ("j1", JOB), ("j2", JOB), ("s0", SHOP):
                await scene.prepare(name, client)
                await async_until(partial(participant._source.branches.get, scene.txids[name]))
            assert await scene.release() == ["vote j0", "vote s0", "vote j1", "vote j2"]
    finally:
        service.stop()


@pytest.fixture
def deferring(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> DeferringStock:
    """A participant that receives two unanswered prepares of each client, however long it stays silent."""
    monkeypatch.setattr(queue_order, "_UNANSWERED_MAX", 2)
    monkeypatch.setattr(queue_order, "SILENCE_S", 600.0)
    return DeferringStock(tmp_path, Calls())


async def send_job(scene: Scene, stock: DeferringStock, first_client: int) -> None:
    """Let the participant defer a prepare of ``first_client``, and then send five of the job."""
    await scene.prepare("first", first_client)
    await stock.wait_for_prepare("first")
    for number in range(5):
        await scene.prepare(f"j{number}", JOB)


@in_event_loop
async def test_client_overtakes_a_job_at_a_participant_that_defers(deferring: DeferringStock) -> None:
    async with open_scene(deferring) as scene:
        await send_job(scene, deferring, SHOP)
        await deferring.wait_for_prepare("j1")
        await scene.prepare("s0", SHOP)
        assert await deferring.wait_for_prepare("s0") == ["first", "j0", "j1", "s0"]
        deferring.permits = 2
        assert await deferring.wait_for_prepare("j2") == ["first", "j0", "j1", "s0", "j2"]
        deferring.permits = 7
        assert await asyncio.gather(*scene.requests) == [YES] * 7


@in_event_loop
async def test_lone_client_has_no_limit(deferring: DeferringStock) -> None:
    async with open_scene(deferring) as scene:
        await send_job(scene, deferring, JOB)
        await async_until(lambda: len(deferring.received) == 6, seconds=20)
        deferring.permits = 6
        await asyncio.gather(*scene.requests)


@in_event_loop
async def test_prepares_that_wait_for_a_later_one_do_not_deadlock(
    deferring: DeferringStock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue_order, "SILENCE_S", 0.02)
    async with open_scene(deferring) as scene:
        await send_job(scene, deferring, SHOP)
        await async_until(lambda: len(deferring.received) == 6, seconds=20)
        deferring.permits = 6
        await asyncio.gather(*scene.requests)


@in_event_loop
async def test_stopping_worker_returns_the_prepares_that_it_holds(deferring: DeferringStock) -> None:
    async with open_scene(deferring) as scene:
        await send_job(scene, deferring, SHOP)
        await scene.prepare("s0", SHOP)
        await deferring.wait_for_prepare("s0")
        scene.worker.stop()
        assert all("is stopping" in each.message for each in await asyncio.gather(*scene.requests[3:6]))


def test_prepare_is_held_for_half_of_its_time_or_until_its_client_is_alone() -> None:
    held = HeldPrepares[str]()
    for client in SHOP, JOB:
        held.record_client(client, 0.0)
    held.add(JOB, "patient", 0.0, left_s=600.0)
    held.add(JOB, "hurried", 0.0, left_s=4.0)

    def release(now: float) -> list[str]:
        held.record_answer(now)
        return held.release([JOB] * 1000, now)

    assert [release(now) for now in (1.9, 2.0, 59.0, 60.0)] == [[], ["hurried"], [], ["patient"]]
    assert held.count == 0


@pytest.mark.parametrize("kind", [Stock, CustomStock, "one of several clusters"])
@in_event_loop
async def test_client_overtakes_requests_of_a_running_batch(tmp_path: Path, kind: Any) -> None:
    participant = (Stock if isinstance(kind, str) else kind)(tmp_path, Calls())
    served = ClusterPart(participant, "demo", True, {}) if isinstance(kind, str) else None
    async with open_scene(participant, served) as scene:
        names = ["gate", "j0", "j1", "j2"]
        scene.requests += [
            asyncio.create_task(scene.nodes[0].ask("prepare", TxId.new(), name, 60_000, False, JOB)) for name in names
        ]
        await async_until(lambda: scene.calls.names)
        await scene.prepare("s0", SHOP)
        assert await scene.release() == ["vote j0", "vote s0", "vote j1", "vote j2"]


@pytest.mark.parametrize("kind", KINDS)
@in_event_loop
async def test_outcomes_go_before_the_prepares_of_every_client(tmp_path: Path, kind: Any) -> None:
    async with open_scene(kind(tmp_path, Calls())) as scene:
        await scene.prepare("j0", JOB)
        await scene.prepare("j1", JOB)
        await scene.block()
        await scene.prepare("j2", JOB)
        await scene.send("commit", "j0")
        await scene.send("abort", "j1", node=1)
        await scene.prepare("s0", SHOP)
        assert await scene.release() == ["commit j0", "abort j1", "vote j2", "vote s0"]


@pytest.mark.parametrize("kind", KINDS)
@in_event_loop
async def test_abort_stays_behind_its_prepare(tmp_path: Path, kind: Any) -> None:
    async with open_scene(kind(tmp_path, Calls())) as scene:
        await scene.block()
        await scene.prepare("j0", JOB)
        await scene.send("abort", "j0")
        assert await scene.release() == ["vote j0", "abort j0"]


@pytest.mark.parametrize("kind", KINDS)
@in_event_loop
async def test_inherited_outcomes_and_new_votes_take_turns(tmp_path: Path, kind: Any) -> None:
    participant = kind(tmp_path, Calls())
    inherited = {f"i{number}": TxId.new() for number in range(3)}
    for name, txid in inherited.items():
        participant.prepare(txid, name)
    async with open_scene(participant) as scene:
        scene.txids |= inherited
        await scene.block()
        for name in inherited:
            await scene.send("commit", name)
        for name in "s0", "s1":
            await scene.send("prepare", name, name, 60_000, False, NO_CLIENT)
        assert await scene.release() == ["commit i0", "vote s0", "commit i1", "vote s1", "commit i2"]


@in_event_loop
async def test_stopping_worker_returns_the_rest_of_its_batch(tmp_path: Path) -> None:
    async with open_scene(CustomStock(tmp_path, Calls())) as scene:
        votes = asyncio.gather(*(scene.nodes[0].prepare(TxId.new(), name) for name in ("gate", "j0")))
        await async_until(lambda: scene.calls.names)
        scene.worker.stop()
        scene.calls.gate.set()
        first, second = await votes
        assert first == YES
        assert isinstance(second, RpcError)
        assert "is stopping" in second.message


@in_event_loop
async def test_worker_forgets_the_clients_of_finished_branches(tmp_path: Path) -> None:
    async with open_scene(CustomStock(tmp_path, Calls())) as scene:
        await scene.prepare("j0", JOB)
        assert scene.worker._requests.get_client(scene.txids["j0"]) == JOB
        await scene.send("commit", "j0")
        await asyncio.gather(*scene.requests)
        assert scene.worker._requests.get_client(scene.txids["j0"]) is None


def test_generated_queues_keep_the_order_of_each_txid() -> None:
    rng = random.Random(0)
    for _ in range(200):
        clients = {TxId.new(): rng.choice([None, JOB, SHOP]) for _ in range(6)}
        requests = [
            rng.choice([Prepare(txid, None, 0), Commit(txid), Abort(txid)]) for txid in rng.choices([*clients], k=20)
        ]
        ordered = sort_into_turns(requests, clients.get)
        for txid in clients:
            assert [id(each) for each in ordered if each.txid == txid] == [
                id(each) for each in requests if each.txid == txid
            ]


@pytest.mark.parametrize("are_retries", [False, True])
def test_sorted_requests_have_the_order_of_a_queue_of_turns(are_retries: bool) -> None:
    rng = random.Random(0)
    for count in range(50):
        clients = {TxId.new(): rng.choice([None, JOB, SHOP]) for _ in range(count)}
        requests = [rng.choice([Prepare(txid, None, 0), Commit(txid)]) for txid in clients]
        turns: Turns[Prepare | Commit] = Turns()
        for request in requests:
            client = clients[request.txid]
            turns.add(client, request, is_urgent=isinstance(request, Commit) and client is not None and not are_retries)
        assert sort_into_turns(requests, clients.get, are_retries=are_retries) == [turns.pop() for _ in requests]


def test_iteration_has_the_order_of_pop() -> None:
    rng = random.Random(0)
    turns: Turns[int] = Turns()
    for number in range(100):
        turns.add(rng.randrange(5), number, is_urgent=rng.random() < 0.3)
    assert list(turns) == [turns.pop() for _ in range(100)]
    assert turns.count == 0

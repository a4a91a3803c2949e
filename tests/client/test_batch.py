"""``submit_many`` limits concurrency, preserves order, and reads its input lazily."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, closing
from pathlib import Path
from typing import Any, cast

import pytest

from raftcoord import AsyncClient, Client, InDoubt, LocalProtocolError, NoOutcome, Outcome, TxId, testing
from raftcoord.errors import ForgottenTxid
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.rpc.codes import to_rpc
from raftcoord.rpc.connection import Connection
from raftcoord.types import Vote
from tests.client.scripted_node import (
    HANG_UP,
    ClientOf,
    ScriptedNode,
    aborted,
    blocking_client_of,
    client_of,
    cluster,
    committed,
)
from tests.support.until import async_until

PAYLOADS = {"bank": "pay"}
ROOM = 4


class Counter(ScriptedNode):
    """Collects requests for a moment, and responds in reverse order. ``open_max`` is the peak concurrency."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.open: list[tuple[Connection, int]] = []
        self.open_max = 0

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        if method != "submit":
            return super().on_request(conn, request_id, method, params)
        self.open.append((conn, request_id))
        self.open_max = max(self.open_max, len(self.open))
        if len(self.open) == 1:
            asyncio.get_running_loop().call_later(0.05, self._respond)
        return None

    def _respond(self) -> None:
        for waiting, number in reversed(self.open):
            waiting.reply(number, committed())
        self.open.clear()


async def results(client: Any, items: Any, **options: Any) -> list[Any]:
    if isinstance(client, AsyncClient):
        return [each async for each in client.submit_many(items, **options)]
    return await asyncio.to_thread(lambda: list(client._client.submit_many(items, **options)))


def test_submit_many_keeps_order_and_limits_concurrency(client_of: ClientOf) -> None:
    async def scene() -> None:
        async with cluster(1, Counter) as nodes, client_of(nodes) as client:
            node = cast("Counter", nodes[0])
            txids = [TxId.new() for _ in range(8 * ROOM + 1)]
            found = await results(client, ((txid, PAYLOADS) for txid in txids), concurrency=ROOM)
            assert [each.txid for each in found] == txids
            assert node.open_max == ROOM

    asyncio.run(scene())


def test_errors_are_yielded_in_input_order(client_of: ClientOf) -> None:
    async def scene() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = lambda method, params: (
                committed() if params[1] == PAYLOADS else aborted("sold out", "bank")
            )
            found = await results(client, [PAYLOADS, {}, 7, {"bank": "no"}, PAYLOADS])
            wrong = LocalProtocolError
            assert [type(each.error) if isinstance(each, NoOutcome) else each.committed for each in found] == [
                *(True, wrong, wrong, False, True)
            ]
            assert list(map(bool, found)) == [True, False, False, False, True]

    asyncio.run(scene())


def test_reused_payload_list_is_copied(client_of: ClientOf) -> None:
    def read() -> Iterator[Any]:
        payload: dict[str, int] = {}
        for amount in range(2 * ROOM):
            payload["amount"] = amount
            yield {"bank": payload}

    async def scene() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            arrived: list[int] = []
            nodes[0].answers["submit"] = lambda method, params: (
                arrived.append(params[1]["bank"]["amount"]) or committed()
            )
            await results(client, read(), concurrency=ROOM)
            assert sorted(arrived) == list(range(2 * ROOM))

    asyncio.run(scene())


def test_results_are_yielded_before_input_error(client_of: ClientOf) -> None:
    def read() -> Iterator[Any]:
        yield PAYLOADS
        raise ValueError("line 2")

    async def scene() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = committed()
            found: list[Outcome] = []

            def take() -> None:
                found.extend(client._client.submit_many(read()))

            async def take_here() -> None:
                async for each in client.submit_many(read()):
                    found.append(each)

            with pytest.raises(ValueError, match="line 2"):
                await (take_here() if isinstance(client, AsyncClient) else asyncio.to_thread(take))
            assert [each.committed for each in found] == [True]

    asyncio.run(scene())


def test_input_is_lazy_and_early_stop_leaks_no_task() -> None:
    async def scene() -> None:
        taken = 0

        def read() -> Iterator[Any]:
            nonlocal taken
            while True:
                taken += 1
                yield PAYLOADS

        async with cluster(1) as nodes, client_of(nodes) as client:  # which finds every task that is left
            nodes[0].answers["submit"] = committed()
            async with aclosing(client.submit_many(read(), concurrency=ROOM)) as found:  # type: ignore[type-var]
                for number in range(1, 10):
                    assert (await anext(found)).committed  # type: ignore[union-attr]
                    await async_until(lambda: len(nodes[0].asked) == taken)
                    assert taken < number + ROOM

    asyncio.run(scene())


def test_resubmitted_batch_runs_once(tmp_path: Path) -> None:
    with closing(SqliteParticipant(tmp_path / "bank.db")) as bank, testing.cluster() as cluster:
        bank.open_accounts_once({"alice": 100, "bob": 0})
        cluster.serve(bank, "bank")
        pay = {"bank": [{"op": "add", "key": "alice", "amount": -60, "min": 0}]}
        batch = [
            (TxId.new(), pay),
            (TxId.new(), pay),
            (TxId.new(), {"bank": [{"op": "expect", "key": "bob", "amount": 0}]}),
        ]
        client = cluster.client()
        first = list(client.submit_many(batch, concurrency=1))
        assert [each.committed for each in first if isinstance(each, Outcome)] == [True, False, True]
        assert list(client.submit_many(batch)) == first
        assert client.submit({"bank": [{"op": "expect", "key": "alice", "amount": 40}]}).committed
        (other,) = client.submit_many([(batch[0][0], {"another-bank": "pay"})])
        assert isinstance(other, NoOutcome)
        assert isinstance(other.error, LocalProtocolError)


def test_resubmit_requires_same_payloads(tmp_path: Path) -> None:
    with closing(SqliteParticipant(tmp_path / "bank.db")) as bank, testing.cluster() as cluster:
        bank.open_accounts_once({"alice": 100})
        cluster.serve(bank, "bank")
        client, paid, refused = cluster.client(), TxId.new(), TxId.new()
        pay = {"op": "add", "key": "alice", "amount": -60, "min": 0}
        first = client.submit({"bank": [pay]}, txid=paid)
        no = client.submit({"bank": [pay]}, txid=refused)
        assert (first.committed, no.committed) == (True, False)
        assert client.submit({"bank": [dict(reversed(pay.items()))]}, txid=paid) == first
        assert client.submit({"bank": [pay]}, txid=refused) == no
        for other in ({"bank": [{**pay, "amount": -1}]}, {"bank": [pay], "other": None}):
            with pytest.raises(LocalProtocolError, match="was used before"):
                client.submit(other, txid=paid)
        with pytest.raises(LocalProtocolError, match="was used before"):
            client.saga({"bank": [pay]}, txid=paid)
        assert bank.total() == 40


@pytest.mark.parametrize("client_of", [client_of, blocking_client_of])  # the cluster needs real time
def test_payload_mismatch_is_detected_after_failover(client_of: ClientOf) -> None:
    """A plain resolve would return COMMITTED for the earlier transaction, whose payloads differ."""

    async def scene(cluster: testing.OneNodeCluster, paid: TxId, first: Outcome) -> None:
        lost = ScriptedNode("lost")
        lost.cluster = await asyncio.to_thread(cluster.client().cluster_id)
        lost.answers["submit"] = HANG_UP
        await lost.start()
        known = ScriptedNode("known")
        known.port = cluster.config.nodes[0].client.port
        async with client_of([lost, known], lost) as client:
            with pytest.raises(LocalProtocolError, match="was used before"):
                await client.submit({"bank": "sixty"}, txid=paid)
        async with client_of([lost, known], lost) as client:
            assert await client.submit({"bank": "ten"}, txid=paid) == first
        await lost.stop()

    slow, paid = Slow(), TxId.new()
    slow.may_vote.set()
    with testing.cluster() as cluster:
        cluster.serve(slow, "bank")
        first = cluster.client().submit({"bank": "ten"}, txid=paid)
        asyncio.run(scene(cluster, paid, first))


def test_forgotten_txid_is_not_reported_as_aborted(client_of: ClientOf) -> None:
    """The first submission may have committed, so a retry could pay twice."""

    async def scene() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = to_rpc(ForgottenTxid("it may have run before"))
            (result,) = await results(client, [(TxId.new(), PAYLOADS)])
            with pytest.raises(ForgottenTxid, match="it may have run before"):
                bool(result)

    asyncio.run(scene())


class Slow(Participant):
    """A participant that votes only when the test allows it."""

    def __init__(self) -> None:
        self.asked, self.may_vote = threading.Event(), threading.Event()

    def join(self, cluster: str) -> None: ...

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        self.asked.set()
        self.may_vote.wait(10)
        return Vote.yes()

    def commit(self, txid: TxId) -> None: ...

    def abort(self, txid: TxId) -> None: ...

    def prepared(self) -> tuple[TxId, ...]:
        return ()


def test_resubmit_waits_for_running_transaction() -> None:
    slow, item = Slow(), (TxId.new(), PAYLOADS)
    with (
        testing.cluster() as cluster,
        Client.from_addresses(cluster.addresses, grace=0.1) as other,
        ThreadPoolExecutor(2) as threads,
    ):
        cluster.serve(slow, "bank")
        one = cluster.client()
        first = threads.submit(lambda: list(one.submit_many([item], timeout=120)))
        assert slow.asked.wait(60)
        other.status(item[0], timeout=60)  # so that the short timeout does not include connecting
        (doubt,) = other.submit_many([item], timeout=0.1)
        with pytest.raises(InDoubt, match="its outcome is not known yet"):
            bool(doubt)  # neither committed nor aborted
        again = threads.submit(lambda: list(other.submit_many([item])))
        slow.may_vote.set()
        (outcome,) = first.result()
        assert isinstance(outcome, Outcome)
        assert outcome.committed
        assert again.result() == [outcome]


@pytest.mark.parametrize("wrong", [{"concurrency": 0}, {"concurrency": 1001}, {"timeout": 0}, {"wait": "maybe"}])
def test_submit_many_validates_options_first(client_of: ClientOf, wrong: dict[str, Any]) -> None:
    async def scene() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            items = iter([PAYLOADS])
            with pytest.raises(LocalProtocolError):
                await results(client, items, **wrong)
            assert list(items) == [PAYLOADS]

    asyncio.run(scene())


@pytest.mark.parametrize("concurrency", [1, 1000])
def test_valid_concurrency_is_accepted(client_of: ClientOf, concurrency: int) -> None:
    async def scene() -> None:
        async with cluster(1) as nodes, client_of(nodes) as client:
            nodes[0].answers["submit"] = committed()
            assert len(await results(client, [PAYLOADS] * 3, concurrency=concurrency)) == 3

    asyncio.run(scene())

"""A real client retries and repeats submits at real nodes. The clock is virtual."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import pytest

from raftcoord import AbortCause, AsyncClient, KeyReused, LocalProtocolError, TxId, Unavailable, Verdict, txid_for
from raftcoord._internal.env import Env
from raftcoord.api.messages.roster import NodeAddress
from raftcoord.api.operations import SUBMIT
from raftcoord.api.payloads import compute_digest
from raftcoord.core.tables.decisions import Decide
from raftcoord.errors import InDoubt
from raftcoord.node.http.app import HttpCaller
from raftcoord.node.participants.failover import STEP_TRIES_MAX
from raftcoord.rpc.codes import OVERLOADED, RpcError
from tests.node.local_consensus import Log
from tests.node.world import NO, NOW_MS, SILENCE, YES, Bank, Clock, Served, new_txid, serving
from tests.support.until import async_until

VIRTUAL_TIMEOUT_S = 300
KEY: dict[str, Any] = {"key": "order-4711", "created_ms": NOW_MS}
BOOKING = {"seats": "A1", "bank": 60}
BUSY = RpcError(OVERLOADED, "too many requests")
BOTH_METHODS = pytest.mark.parametrize("method", ["submit", "saga"])


class Shop(NamedTuple):
    client: AsyncClient
    nodes: list[Served]
    seats: Bank
    bank: Bank


@asynccontextmanager
async def open_shop() -> AsyncIterator[Shop]:
    async with serving(Log("n1", "n2")) as nodes:
        seats = await Bank("seats").join(*nodes)
        bank = await Bank("bank").join(*nodes)
        addresses = [NodeAddress("127.0.0.1", each.node.client_port) for each in nodes]
        async with AsyncClient(addresses, env=Env(Clock(), random.Random(1)), learn_members=False) as client:
            yield Shop(client, nodes, seats, bank)


def list_prepares(participant: Bank) -> list[TxId]:
    return [txid for method, txid in participant.heard if method == "prepare"]


async def is_still_waiting(call: asyncio.Future[Any]) -> bool:
    await asyncio.wait([call], timeout=10)
    return not call.done()


def acknowledge(participant: Bank) -> None:
    participant.script.update(commit=True, abort=True)
    participant.speak(True)


@BOTH_METHODS
@pytest.mark.parametrize("key", [KEY, {}])
async def test_retry_waits_until_the_reservation_is_released(method: str, key: dict[str, Any]) -> None:
    async with open_shop() as (client, _, seats, bank):
        seats.script["abort"] = SILENCE
        bank.script["prepare"] = BUSY
        call = asyncio.ensure_future(getattr(client, method)(BOOKING, timeout=600, attempts=2, **key))
        assert await is_still_waiting(call)
        assert len(list_prepares(seats)) == 1
        bank.script["prepare"] = YES
        acknowledge(seats)
        assert await call
        assert len(list_prepares(seats)) == 2


@pytest.mark.parametrize("attempts", [1, 2, 5])
async def test_recorded_attempts_do_not_exhaust_a_repeat(attempts: int) -> None:
    async with open_shop() as (client, _, seats, bank):
        bank.script["prepare"] = BUSY
        for _ in range(3):
            with pytest.raises(Unavailable, match="same key"):
                await client.submit(BOOKING, attempts=attempts, **KEY)
        bank.script["prepare"] = YES
        outcome = await client.submit(BOOKING, attempts=attempts, **KEY)
        assert outcome
        assert list_prepares(bank) == [txid_for(**KEY, attempt=each) for each in range(3 * attempts + 1)]
        seats.leave()
        bank.leave()
        assert await client.submit(BOOKING, attempts=attempts, **KEY) == outcome


async def test_call_without_a_key_returns_its_last_abort() -> None:
    async with open_shop() as (client, _, _, bank):
        bank.script["prepare"] = BUSY
        outcome = await client.submit(BOOKING, attempts=3)
        assert outcome.cause is AbortCause.UNAVAILABLE
        assert list_prepares(bank)[2:] == [outcome.txid]


class AttributeDict(dict[str, Any]):
    __getattr__ = dict.__getitem__


@BOTH_METHODS
@pytest.mark.parametrize("payload", [memoryview(b"pdf"), AttributeDict(amount=60)], ids=["memoryview", "dict subclass"])
async def test_key_accepts_the_same_payloads_as_a_txid(method: str, payload: Any) -> None:
    async with open_shop() as (client, _, _, _):
        send = getattr(client, method)
        outcome = await send({"bank": payload}, **KEY)
        assert outcome
        assert await send({"bank": payload}, txid=txid_for(**KEY)) == outcome


async def test_absent_participant_ends_the_attempts() -> None:
    async with open_shop() as (client, nodes, seats, bank):
        bank.leave()
        assert not await client.submit(BOOKING, attempts=5)
        for _ in range(2):
            async with asyncio.timeout(3):  # the outage is known, so the call does not wait for its whole timeout
                with pytest.raises(Unavailable, match="'bank'"):
                    await client.submit(BOOKING, **KEY)
        assert len({decide.txid for each in nodes for decide in each.proposed(Decide)}) == 2
        assert not list_prepares(seats)


@pytest.mark.parametrize("vote", [YES, NO])
async def test_key_keeps_its_outcome_and_refuses_other_payloads(vote: Any) -> None:
    async with open_shop() as (client, _, _, bank):
        bank.script["prepare"] = vote
        outcome = await client.submit(BOOKING, **KEY)
        bank.script["prepare"] = YES
        assert await client.submit(BOOKING, **KEY) == outcome
        with pytest.raises(KeyReused, match="only for a different request" if outcome else "with a new key"):
            await client.submit(BOOKING | {"bank": 70}, **KEY)
        assert len(list_prepares(bank)) == 1


@pytest.mark.parametrize("cause", [AbortCause.UNAVAILABLE, AbortCause.REFUSED])
async def test_key_finds_the_commit_of_a_loop_around_txid_for(cause: AbortCause) -> None:
    async with open_shop() as (client, _, _, _):
        for attempt in range(20):
            await client.decide(txid_for(**KEY, attempt=attempt), Verdict.ABORT, cause=cause)
        paid = await client.submit(BOOKING, txid=txid_for(**KEY, attempt=20))
        await client.resolve(txid_for(**KEY, attempt=21))  # an abort after the commit must not hide it
        assert await client.submit(BOOKING, **KEY) == paid


async def test_unknown_outcome_starts_no_further_attempt() -> None:
    async with open_shop() as (client, nodes, _, bank):
        bank.script["prepare"] = SILENCE
        call = asyncio.ensure_future(client.submit(BOOKING, **KEY))
        await async_until(lambda: bank.silent)
        for each in nodes:
            each.consensus.held = True
        bank.speak(YES)
        with pytest.raises(InDoubt, match="same key"):
            await call
        assert len(list_prepares(bank)) == 1


@pytest.mark.parametrize(
    "options",
    [
        {"key": ""},
        {"results": "yes"},
        {"created_ms": NOW_MS},
        KEY | {"key": ""},
        KEY | {"created_ms": NOW_MS // 1000},
        KEY | {"txid": new_txid()},
        {"attempts": 1, "txid": new_txid()},
        {"attempts": 0},
    ],
)
async def test_invalid_options_send_nothing(options: dict[str, Any]) -> None:
    async with open_shop() as (client, _, _, bank):
        with pytest.raises(LocalProtocolError):
            await client.submit(BOOKING, **options)
        assert not bank.heard


async def test_batch_passes_keys_and_attempts() -> None:
    async with open_shop() as (client, _, _, bank):
        votes = iter([BUSY, YES] * 2 + [BUSY] * STEP_TRIES_MAX + [YES])
        bank.script["prepare"] = lambda _: next(votes)
        items: Any = [BOOKING, (("a", NOW_MS), BOOKING, ["seat"]), (("b", NOW_MS), [{"bank": 1}]), ((None, None), {})]
        results: Any = [each async for each in client.submit_many(items, concurrency=1, attempts=2)]
        assert list(map(bool, results)) == [True, True, True, False]
        assert results[2].txid == txid_for("b", NOW_MS, 1)


@BOTH_METHODS
@pytest.mark.parametrize("vote", [YES, NO, SILENCE], ids=["commit", "refusal", "presumed abort"])
@pytest.mark.parametrize("first_wait", ["decided", "completed"])
async def test_completed_waits_on_a_repeat_and_after_the_node_stops(method: str, vote: Any, first_wait: str) -> None:
    async with open_shop() as (client, nodes, seats, bank):
        seats.script.update(commit=SILENCE, abort=SILENCE)
        bank.script["prepare"] = vote
        txid = new_txid()

        def send(wait: str) -> asyncio.Future[Any]:
            return asyncio.ensure_future(getattr(client, method)(BOOKING, txid=txid, wait=wait, timeout=600))

        first = send(first_wait)
        waiting = [send("completed")]  # a duplicate during the votes
        if first_wait == "completed":
            waiting.append(first)
        await bank.hears("prepare", txid)
        assert await is_still_waiting(waiting[0])
        await nodes[0].node.stop()
        nodes[1].consensus.log.lead(nodes[1].consensus)
        await client.resolve(txid)
        bank.script["prepare"] = YES
        bank.speak(YES)  # the second node may have repeated the prepare, and waits for this vote
        waiting.append(send("completed"))
        assert [await is_still_waiting(each) for each in waiting] == [True] * len(waiting)
        acknowledge(seats)
        assert {each.committed for each in await asyncio.gather(first, *waiting)} == {vote is YES}


async def test_duplicate_returns_its_known_outcome_when_all_nodes_stop() -> None:
    async with open_shop() as (client, nodes, seats, _):
        seats.script.update(prepare=SILENCE, commit=SILENCE)
        first = asyncio.ensure_future(client.submit(BOOKING, timeout=30, **KEY))
        await async_until(lambda: seats.silent)
        duplicate = asyncio.ensure_future(client.submit(BOOKING, timeout=30, wait="completed", **KEY))
        assert await is_still_waiting(duplicate)
        seats.speak(YES)
        assert await is_still_waiting(duplicate)
        for each in nodes:
            await each.node.stop()
        await asyncio.wait([duplicate], timeout=11)  # the rest of its timeout, without the grace period
        assert duplicate.result() == await first


@pytest.mark.parametrize("failure", ["stops", "freezes"])
async def test_duplicate_compares_its_payloads_at_another_node(failure: str, monkeypatch: pytest.MonkeyPatch) -> None:
    async with open_shop() as (client, nodes, seats, _):
        seats.script["prepare"] = SILENCE
        first = asyncio.ensure_future(client.submit(BOOKING, timeout=30, **KEY))
        await async_until(lambda: seats.silent)
        duplicate = asyncio.ensure_future(client.submit(BOOKING, timeout=30, **KEY))
        assert await is_still_waiting(duplicate)
        unanswered = asyncio.Event()
        monkeypatch.setattr(nodes[0].node.handlers, "_start_transaction", lambda *_, **__: unanswered.set())
        seats.speak(YES)
        await unanswered.wait()
        if failure == "stops":
            await nodes[0].node.stop()
            nodes[1].consensus.log.lead(nodes[1].consensus)
        else:
            await first
            client._requests.nodes.in_use.ready._transport.pause_reading()
        assert await duplicate == await first
        assert len(list_prepares(seats)) == 1


async def test_leader_keeps_the_order_while_an_undo_is_slow() -> None:
    async with open_shop() as (client, nodes, seats, bank):
        await Bank("mail", prepare=NO).join(*nodes)
        bank.script["abort"] = SILENCE
        call = asyncio.ensure_future(client.saga(BOOKING | {"mail": 1}, timeout=60, wait="completed"))
        assert await is_still_waiting(call)
        assert [method for method, _ in seats.heard] == ["prepare"]
        acknowledge(bank)
        assert seats.told((await call).txid) == ["abort"]


async def test_committed_txid_with_changed_payloads_warns_against_a_new_txid() -> None:
    async with open_shop() as (client, _, _, _):
        outcome = await client.submit(BOOKING, txid=new_txid())
        with pytest.raises(LocalProtocolError, match="a new txid would run it twice"):
            await client.submit(BOOKING | {"bank": 70}, txid=outcome.txid)


async def test_step_that_is_lost_during_its_work_delays_the_earlier_undos() -> None:
    async with open_shop() as (client, nodes, seats, bank):
        bank.script["prepare"] = SILENCE
        call = asyncio.ensure_future(client.saga(BOOKING))
        await async_until(lambda: bank.silent)
        bank.leave()
        txid = (await call).txid
        await asyncio.sleep(5)
        assert seats.told(txid) == []
        await bank.join(*nodes)
        await seats.hears("abort", txid)


async def test_key_releases_every_attempt_of_a_loop_around_txid_for() -> None:
    async with open_shop() as (client, _, seats, _):
        for attempt in range(3):
            await client.resolve(txid_for(**KEY, attempt=attempt))
        assert await client.submit(BOOKING, **KEY)
        assert [method for method, _ in seats.heard[:4]] == ["abort", "abort", "abort", "prepare"]


async def test_repeat_returns_the_recorded_outcome_when_all_nodes_stop() -> None:
    async with open_shop() as (client, nodes, seats, _):
        seats.script["commit"] = SILENCE
        first = await client.submit(BOOKING, txid=new_txid())
        repeat = asyncio.ensure_future(client.submit(BOOKING, txid=first.txid, timeout=30, wait="completed"))
        assert await is_still_waiting(repeat)
        for each in nodes:
            await each.node.stop()
        assert await repeat == first


@pytest.mark.parametrize("is_committed", [True, False])
async def test_node_waits_for_an_http_caller(is_committed: bool) -> None:
    async with open_shop() as (client, nodes, seats, _):
        seats.script.update(commit=SILENCE, abort=SILENCE)
        txid = new_txid()
        first = await (client.submit(BOOKING, txid=txid) if is_committed else client.resolve(txid))
        request = SUBMIT.build_request(txid, BOOKING, 600_000, "completed", compute_digest(BOOKING))
        repeat = asyncio.get_running_loop().create_future()
        nodes[1].node.handlers.submit(request, HttpCaller(), repeat.set_result)
        assert await is_still_waiting(repeat)
        acknowledge(seats)
        assert (await repeat)[0] == first.state


@BOTH_METHODS
async def test_concurrent_request_with_other_payloads_does_not_get_the_refusal(method: str) -> None:
    async with open_shop() as shop:
        shop.seats.script["prepare"] = SILENCE
        call = asyncio.ensure_future(getattr(shop.client, method)(BOOKING, **KEY))
        await async_until(lambda: shop.seats.silent)
        (txid,) = list_prepares(shop.seats)
        other = compute_digest({"seats": "B2", "bank": 60})
        refusal = Decide(txid, Verdict.ABORT, (), "B2 is taken", "seats", NOW_MS, other, AbortCause.VOTED_NO.value)
        shop.nodes[0].consensus.log.append(refusal)
        shop.seats.speak(YES)
        with pytest.raises(KeyReused):
            await call
        await shop.seats.hears("abort", txid)

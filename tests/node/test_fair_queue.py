"""A heavy client does not delay light ones, and outcome queries never wait behind new work."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftcoord.core.tables.locks import LockTable
from raftcoord.limits import NodeBounds
from raftcoord.node.fair_queue import Tenant
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.tls.authority import Authority
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Principal
from raftcoord.types import State
from tests.node.local_consensus import Log
from tests.node.world import SILENCE, YES, Bank, Caller, Served, new_txid, serving, serving_one
from tests.support.until import async_until
from tests.tls.connections import open_as

SHARE = 3
PATIENT_MS = 60_000
BOUNDS = NodeBounds(tenant_share=SHARE, tenant_pace=0, tenant_active_ms=3_600_000)
"""With these limits, a tenant stays active for the whole test after one request."""


def list_tenants(served: Served) -> list[Tenant]:
    """Return the tenants in order of arrival."""
    return list(served.node._port._fair_queue._tenants.values())


async def activate_tenants(served: Served, greedy: Caller, *others: Caller) -> None:
    """Make both tenants active, and wait until the node has detected it."""
    for each in (greedy, *others):
        await each.decide(new_txid())
    await async_until(lambda: list_tenants(served)[0].share == SHARE)


async def test_busy_client_is_limited_only_under_contention() -> None:
    async with serving_one(bounds=BOUNDS) as served:
        greedy, polite = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, greedy, polite)
        asked = [greedy.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(10)]
        await async_until(lambda: len(bank.heard) == SHARE)
        mine = new_txid()
        answer = polite.submit(mine, "bank", timeout_ms=PATIENT_MS)
        await bank.hears("prepare", mine)
        assert len(bank.heard) == SHARE + 1
        bank.speak(YES)
        assert State((await answer)[0]) is State.COMMITTED
        polite.conn.close("done")
        bank.script["prepare"] = YES
        bank.speak(YES)
        assert {State(answer[0]) for answer in await asyncio.gather(*asked)} == {State.COMMITTED}


async def test_clients_with_equal_load_are_not_queued() -> None:
    async with serving_one(bounds=BOUNDS) as served:
        one, other = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, one, other)
        asked = [
            each.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(4 * SHARE) for each in (one, other)
        ]
        await async_until(lambda: len(bank.heard) == len(asked))
        bank.speak(YES)
        assert {State(answer[0]) for answer in await asyncio.gather(*asked)} == {State.COMMITTED}


async def test_queued_requests_start_in_order() -> None:
    async with serving_one(bounds=BOUNDS) as served:
        greedy, polite = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, greedy, polite)
        txids = [new_txid() for _ in range(10)]
        asked = [greedy.submit(txid, "bank", timeout_ms=PATIENT_MS) for txid in txids]
        while not all(one.done() for one in asked):
            bank.speak(YES)
            await polite.decide(new_txid())
            assert list_tenants(served)[0].in_progress <= SHARE
        assert [txid for method, txid in bank.heard if method == "prepare"] == txids


async def test_status_resolve_and_complete_bypass_queue() -> None:
    async with serving_one(bounds=BOUNDS) as served:
        greedy, polite = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, greedy, polite)
        txids = [new_txid() for _ in range(10)]
        asked = [greedy.submit(txid, "bank", timeout_ms=PATIENT_MS) for txid in txids]
        await async_until(lambda: list_tenants(served)[0].waiting)
        last = txids[-1]
        assert State((await greedy.ask("status", last))[0]) is State.UNDECIDED
        assert State((await greedy.ask("resolve", last, 5000))[0]) is State.ABORTED
        await greedy.ask("complete", last, None)
        assert not any(one.done() for one in asked)
        assert (await bank.ask("resolve", txids[0], "bank", 5000))[0] == State.ABORTED
        for one in asked:
            one.add_done_callback(lambda future: future.exception())


async def test_decide_requests_count_towards_tenant_share(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_one(bounds=BOUNDS) as served:
        greedy, polite = await Caller.of(served), await Caller.of(served)
        await activate_tenants(served, greedy, polite)
        held: list[Any] = []
        monkeypatch.setattr(served.consensus, "propose", lambda *given: held.append(given))
        first = [greedy.begin("decide", new_txid(), 1, [], "", 5000) for _ in range(SHARE + 1)]
        await async_until(lambda: list_tenants(served)[0].is_greedy)
        more = [greedy.begin("decide", new_txid(), 1, [], "", 5000) for _ in range(SHARE + 1)]
        await async_until(lambda: list_tenants(served)[0].waiting)
        assert len(held) == SHARE + 1 + SHARE
        greedy.conn.close("enough")
        await asyncio.gather(*first, *more, return_exceptions=True)


async def refusal_of(asked: asyncio.Future[Any]) -> RpcError:
    with pytest.raises(RpcError) as refused:
        await asyncio.wait_for(asked, 10)
    return refused.value


async def test_request_queued_for_half_its_timeout_is_refused() -> None:
    async with serving_one(bounds=BOUNDS) as served:
        greedy, polite = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, greedy, polite)
        asked = [greedy.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(SHARE)]
        late = new_txid()
        refused = greedy.submit(late, "bank", timeout_ms=400)
        while not refused.done():
            await polite.decide(new_txid())
            await asyncio.sleep(0.01)
        error = await refusal_of(refused)
        assert error.code == codes.OVERLOADED
        assert "wait at this node, because other clients are busy too; nothing was attempted" in error.message
        bank.speak(YES)
        await asyncio.gather(*asked)
        assert ("prepare", late) not in bank.heard
        assert served.decision(late) is None


@pytest.mark.parametrize(
    ("bounds", "payload", "says"),
    [
        (NodeBounds(tenant_open_max=4), "x", "has 4 open transactions at this node, the limit for one client"),
        (NodeBounds(tenant_kib_max=400), "x" * 99_000, "the limit for one client is"),
    ],
)
async def test_tenant_over_limit_gets_overloaded_error(bounds: NodeBounds, payload: str, says: str) -> None:
    async with serving_one(bounds=bounds) as served:
        client = await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        asked = [client.begin("submit", new_txid(), {"bank": payload}, PATIENT_MS, "decided") for _ in range(5)]
        error = await refusal_of(asked[4])
        assert error.code == codes.OVERLOADED
        assert says in error.message
        await async_until(lambda: len(bank.heard) == 4)
        bank.speak(YES)
        await asyncio.gather(*asked[:4])
        bank.script["prepare"] = YES
        assert State((await client.submit(new_txid(), "bank"))[0]) is State.COMMITTED


async def test_connections_of_one_identity_share_tenant(tmp_path: Path) -> None:
    authority = Authority.init(tmp_path, "test")
    authority.issue(Principal.parse("node:n1"))
    shop = authority.issue(Principal.parse("client:shop"))
    async with serving(Log("n1"), certificates=tmp_path, bounds=NodeBounds(tenant_open_max=2)) as (served,):
        callers = [Caller(await open_as(served, shop)) for _ in range(3)]
        [tenant] = list_tenants(served)
        assert tenant.name == "client:shop"
        asked = [each.submit(new_txid(), "nobody") for each in callers]
        assert "client:shop has 2 open transactions" in (await refusal_of(asked[2])).message
        await asyncio.gather(*asked[:2])
        for each in callers:
            each.conn.close("done")
        await async_until(lambda: not list_tenants(served))


@asynccontextmanager
async def serving_fleet(directory: Path, connections: int) -> AsyncIterator[tuple[Served, list[Caller], Bank]]:
    """Yield a node, callers that share a certificate, and a bank that holds its votes. Another client is active."""
    authority = Authority.init(directory, "test")
    authority.issue(Principal.parse("node:n1"))
    web = authority.issue(Principal.parse("client:web"))
    cron = authority.issue(Principal.parse("client:cron"))
    bank = Bank("bank", prepare=SILENCE)
    bank.tls = Keyring(authority.issue(Principal.parse("participant:bank"))).dialer("n1")
    async with serving(Log("n1"), certificates=directory, bounds=BOUNDS) as (served,):
        await bank.join(served)
        fleet = [Caller(await open_as(served, web)) for _ in range(connections)]
        await activate_tenants(served, fleet[0], Caller(await open_as(served, cron)))
        yield served, fleet, bank


async def commit_all(bank: Bank, asked: list[asyncio.Future[Any]]) -> None:
    bank.script["prepare"] = YES
    bank.speak(YES)
    assert {State(answer[0]) for answer in await asyncio.gather(*asked)} == {State.COMMITTED}


@pytest.mark.parametrize("threads", [1, 2])
async def test_processes_that_share_a_certificate_are_not_queued(tmp_path: Path, threads: int) -> None:
    async with serving_fleet(tmp_path, 20) as (_, fleet, bank):
        asked = [each.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for each in fleet * threads]
        await async_until(lambda: len(bank.heard) == len(asked))
        await commit_all(bank, asked)


@pytest.mark.parametrize(
    ("connections", "open_each", "share"), [(1, 50, SHARE), (10, SHARE + 1, SHARE), (10, SHARE, 20)]
)
async def test_only_modestly_busy_connections_raise_the_share(
    tmp_path: Path, connections: int, open_each: int, share: int
) -> None:
    async with serving_fleet(tmp_path, 20) as (served, fleet, bank):
        asked = [each.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for each in fleet[:connections] * open_each]
        await async_until(lambda: list_tenants(served)[0].demand == len(asked))
        await async_until(lambda: len(bank.heard) == share)
        assert len(list_tenants(served)[0].waiting) == len(asked) - share
        await commit_all(bank, asked)


@pytest.mark.parametrize(("other_uses", "started"), [("bank", SHARE), ("mail", 50)])
async def test_first_burst_is_held_at_once_only_at_a_shared_participant(other_uses: str, started: int) -> None:
    async with serving_one(bounds=BOUNDS) as served:
        steady, batch = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await Bank("mail").join(served)
        other = steady.submit(new_txid(), other_uses, timeout_ms=PATIENT_MS)
        await async_until(lambda: list_tenants(served)[0].uses)
        asked = [batch.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(50)]
        await async_until(lambda: list_tenants(served)[1].demand == len(asked))
        assert list_tenants(served)[1].in_progress == started
        await commit_all(bank, [other, *asked])


@pytest.mark.parametrize("method", ["submit", "saga", "call"])
async def test_fleet_queues_only_what_its_participant_answers_in_time_for_others(tmp_path: Path, method: str) -> None:
    """The bank answers nothing, so the fleet's connections give it no share."""
    async with serving_fleet(tmp_path, 20) as (served, fleet, bank):
        certificate = Authority.load(tmp_path, "test").issue(Principal.parse("client:shop"))
        shop = Caller(await open_as(served, certificate))
        arguments = {
            "submit": ({"bank": 1}, PATIENT_MS, "decided"),
            "saga": ({"bank": 1}, PATIENT_MS, "decided"),
            "call": ("bank", 1, PATIENT_MS, PATIENT_MS),
        }
        other = shop.begin(method, new_txid(), *arguments[method])
        await async_until(lambda: bank.heard)
        asked = [each.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for each in fleet]
        await async_until(lambda: list_tenants(served)[0].least_share == 2 * len(fleet))
        assert len(list_tenants(served)[0].waiting) == len(fleet) - SHARE
        await commit_all(bank, asked)
        await other


async def test_client_that_went_idle_first_is_not_held_when_it_returns_alone() -> None:
    async with serving_one(bounds=replace(BOUNDS, tenant_active_ms=500)) as served:
        first, second = await Caller.of(served), await Caller.of(served)
        await activate_tenants(served, first, second)
        await asyncio.sleep(0.3)
        await second.decide(new_txid())
        await asyncio.sleep(1.0)
        assert list_tenants(served)[0].share == BOUNDS.tenant_open_max


async def test_client_that_returns_while_another_works_is_held_at_once() -> None:
    async with serving_one(bounds=replace(BOUNDS, tenant_active_ms=500)) as served:
        batch, steady = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, batch, steady)
        for _ in range(10):
            await asyncio.sleep(0.1)
            await steady.decide(new_txid())
        asked = [batch.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(50)]
        await async_until(lambda: bank.heard)
        await asyncio.sleep(0.2)
        assert len(bank.heard) == SHARE
        await commit_all(bank, asked)


async def test_stopping_node_refuses_queued_requests() -> None:
    async with serving_one(bounds=BOUNDS) as served:
        greedy, polite = await Caller.of(served), await Caller.of(served)
        bank = await Bank("bank", prepare=SILENCE).join(served)
        await activate_tenants(served, greedy, polite)
        asked = [greedy.submit(new_txid(), "bank", timeout_ms=PATIENT_MS) for _ in range(SHARE + 1)]
        await async_until(lambda: list_tenants(served)[0].waiting)
        draining = asyncio.create_task(served.node.drain())
        assert (await refusal_of(asked[-1])).code == codes.UNAVAILABLE
        bank.speak(YES)
        await asyncio.gather(*asked[:-1], draining)


async def test_overloaded_node_still_reports_outcomes() -> None:
    async with serving_one(bounds=NodeBounds(proposals_max=8)) as served:
        client = await Caller.of(served)
        await Bank("bank", prepare=SILENCE).join(served)
        known_txid = new_txid()
        await client.decide(known_txid)
        asked = [client.submit(new_txid(), "bank") for _ in range(5)]
        await async_until(lambda: served.node._port._fair_queue._is_full)
        await async_until(lambda: list_tenants(served)[0].is_greedy)
        submitted = await refusal_of(client.submit(new_txid(), "bank"))
        for refused in (submitted, await client.refused("decide", new_txid(), 1, [], "", 5000)):
            assert refused.code == codes.OVERLOADED
            assert "too many open requests" in refused.message
        assert await client.outcome(known_txid) is State.COMMITTED
        for one in asked:
            one.add_done_callback(lambda future: future.exception())


async def test_lock_waiters_do_not_fill_queue() -> None:
    """Thousands of callers may wait for locks at one node, and must not block new work."""
    async with serving_one(bounds=NodeBounds(proposals_max=8)) as served:
        client = await Caller.of(served)
        asked = [client.begin("lock", "a1" * 16, n, ["job"], False, "test", n, 60_000, 20_000) for n in range(1, 8)]
        await async_until(lambda: len(served.node.consensus.ledger[LockTable]) == len(asked))
        await client.decide(new_txid())
        await async_until(lambda: list_tenants(served)[0].demand >= len(asked) - 1)
        assert not served.node._port._fair_queue._is_full
        for one in asked:
            one.add_done_callback(lambda future: future.exception())

"""``/v1/search`` and ``/v1/find``, from which the dashboard gets its list."""

import asyncio
from typing import Any

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

from raftcoord import AsyncClient, txid_for
from raftcoord.api import operations
from raftcoord.api.key_txids import compute_key_digest
from raftcoord.api.messages.tracing import Leadership
from raftcoord.api.reports.explain import explain_transaction
from raftcoord.client.transport.settings import NodeAddress
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.key_times import KeyGap
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import Unavailable
from raftcoord.node.http import search
from raftcoord.types import Verdict
from tests.node.http.http_port import World, served_over_http
from tests.node.local_consensus import CLUSTER
from tests.node.world import NO, NOW_MS, SILENCE, YES, Bank, decided, new_txid
from tests.support.memory_store import fields
from tests.support.until import async_until

REAL_TIME = True


async def get(world: World, operation: str, **params: Any) -> Any:
    response = await world.http.get(f"/v1/{operation}", params=params)
    assert response.is_success, response.text
    return response.json()


def list_txids(found: Any) -> list[str]:
    return [row["txid"] for row in found["rows"]]


def enable_keys(world: World, gap: KeyGap | None = None) -> None:
    for consensus in world.log.nodes:
        consensus.ledger = Ledger(fields(cluster=CLUSTER, version=NEWEST, key_gap=gap))


async def test_refusing_participant_is_named_and_found() -> None:
    async with served_over_http() as world:
        await Bank("alice", prepare=NO).join(world.served)
        await Bank("bob").join(world.served)
        await world.post("submit", txid=str(new_txid()), payloads={"alice": 1, "bob": 1}, wait="completed")
        for text in ("ALICE", "alice: sold"):
            (row,) = (await get(world, "search", text=text))["rows"]
            assert row["summary"].startswith("alice: sold out")
            assert "alice" in row["involved"]


async def test_search_continues_without_gaps_and_reports_its_end() -> None:
    async with served_over_http() as world:
        txids = [str(decided(world.served, "a")) for _ in range(120)][::-1]
        first = await get(world, "search")
        second = await get(world, "search", before=first["next"], limit=20)
        third = await get(world, "search", before=second["next"], text="a")
        assert [txid for each in (first, second, third) for txid in list_txids(each)] == txids
        assert [(each["looked"], each["all"]) for each in (first, second, third)] == [(50, 0), (20, 0), (50, 1)]
        assert third["next"] is None
        assert (await get(world, "search", state="aborted"))["looked"] == 0


async def test_waiting_transactions_are_searched_by_content() -> None:
    async with served_over_http() as world:
        txids = [str(decided(world.served, f"bank-{number}")) for number in range(60)]
        assert list_txids(await get(world, "search", state="waiting", text="bank-59")) == txids[-1:]
        by_field_name = await get(world, "search", state="waiting", text="state")
        assert (by_field_name["rows"], by_field_name["looked"], by_field_name["all"]) == ([], 60, True)
        oldest = await get(world, "search", state="waiting")
        assert (list_txids(oldest), oldest["all"]) == (txids[:50], False)


async def test_undecided_transaction_is_listed_with_its_votes() -> None:
    async with served_over_http() as world:
        alice = await Bank("alice", prepare=SILENCE).join(world.served)
        await Bank("bob").join(world.served)
        txid = new_txid()
        paying = asyncio.create_task(world.post("submit", txid=str(txid), payloads={"alice": 1, "bob": 1}))

        async def has_votes() -> Any:
            (row,) = (await get(world, "search", state="undecided", text="bob"))["rows"]
            return row["txid"] == str(txid) and "alice: asked, bob: yes" in row["summary"]

        await async_until(has_votes)
        alice.speak(YES)
        await paying
        found = await get(world, "search", state="undecided")
        assert (found["rows"], found["all"]) == ([], True)
        assert "The list omits" in found["notes"][0]


async def test_find_returns_every_attempt_of_a_key_with_advice() -> None:
    async with served_over_http() as world:
        enable_keys(world)
        await world.post("bind_key", digest=compute_key_digest("Rent").hex(), timeout_ms=60_000, created_ms=NOW_MS)
        first, second = (str(txid_for("Rent", NOW_MS, number)) for number in range(2))
        await world.post("resolve", txid=first)
        assert "This abort is temporary" in (await get(world, "find", text="Rent"))["notes"][0]
        await world.post("decide", txid=second, verdict="COMMIT", branches=["bob"])
        found = await get(world, "find", text="Rent")
        assert [(row["txid"], row["state"]) for row in found["rows"]] == [(second, "COMMITTED"), (first, "ABORTED")]
        assert (found["rows"][0]["summary"], found["notes"]) == ("key Rent, waits for bob", [])
        assert await get(world, "find", text="rent") == {"rows": [], "notes": [], "complete": True}


async def test_find_returns_txid_without_a_scan() -> None:
    async with served_over_http() as world:
        txid = str(decided(world.served, verdict=Verdict.ABORT))
        assert list_txids(await get(world, "find", text=txid.upper())) == [txid]
        unknown = await get(world, "find", text=str(new_txid()))
        assert (unknown["rows"], unknown["notes"][-1]) == ([], "No outcome is recorded for this txid.")


async def test_find_says_what_it_could_not_search() -> None:
    async with served_over_http() as world:
        enable_keys(world)
        async with AsyncClient([NodeAddress("127.0.0.1", world.served.node.client_port)]) as client:
            found = await search.find(client, "rent", ["orders"])
        assert not found["complete"]
        assert "No keys were read from orders" in found["notes"][0]
        enable_keys(world, KeyGap("upgrade", 1))
        found = await get(world, "find", text="rent")
        assert not found["complete"]
        assert "because the cluster was upgraded" in found["notes"][0]


async def test_participant_is_not_blamed_without_a_leader() -> None:
    async with served_over_http() as world:
        bob = await Bank("bob", commit=SILENCE).join(world.served)
        txid = new_txid()
        await world.post("submit", txid=str(txid), payloads={"bob": 1})
        await bob.hears("commit", txid)
        async with AsyncClient([NodeAddress("127.0.0.1", world.served.node.client_port)]) as client:
            trace = await client.ask(operations.TRACE, txid)
    assert "Check its log" in explain_transaction(txid, {"n1": trace}, None).about("bob")
    for leader in ("", "n2"):
        follower = trace._replace(leaders=[Leadership(NOW_MS, leader, 1)])
        why = explain_transaction(txid, {"n1": follower, "n2": Unavailable("down")}, None)
        assert "it may have finished, but there is no leader" in why.about("bob")


async def test_invalid_searches_are_refused() -> None:
    async with served_over_http() as world:
        queries = ("search?state=late", "search?limit=0", f"search?state=waiting&before={new_txid()}", "find?text=")
        for query in queries:
            assert (await world.http.get(f"/v1/{query}")).status_code == 400, query

"""Listings are read page by page, round-robin, so that they do not delay decisions."""

import asyncio
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.core.tables.damages import Heuristic, Settle
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.errors import Unavailable
from raftcoord.limits import NodeBounds
from raftcoord.node.ledger import listings
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.types import Verdict
from tests.node.local_consensus import Log
from tests.node.world import NOW_MS, Caller, Served, new_txid, serving, serving_one
from tests.support.until import async_until


async def fill_ledger(served: Served, count: int) -> Caller:
    """Return a client, after ``count`` decisions."""
    client = await Caller.of(served)
    for _ in range(count):
        await client.decide(new_txid(), Verdict.ABORT)
    return client


def pages_read(served: Served, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Return how many rows each page had, as they are read."""
    pages: list[int] = []
    sound = served.consensus.decisions

    def decisions(state: str | None, limit: int, before: bytes | None) -> list[Any]:
        read = sound(state, limit, before)
        pages.append(len(read))
        return read

    monkeypatch.setattr(served.consensus, "decisions", decisions)
    return pages


async def test_multi_page_listing_is_complete_and_ordered(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_one(bounds=NodeBounds(listing_page_rows=3)) as served:
        client = await fill_ledger(served, 10)
        pages = pages_read(served, monkeypatch)
        rows = await client.ask("txns", {"limit": 8})
        assert pages == [3, 3, 2]
        txids = [row["txid"] for row in rows]
        assert txids == sorted(txids, reverse=True)
        assert len(set(txids)) == 8
        assert len(await client.ask("txns", {"limit": 9})) == 9
        assert len(await client.ask("txns", {"limit": 100})) == 10


async def test_long_listings_do_not_block_other_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with serving_one(bounds=NodeBounds(listing_page_rows=1)) as served:
        greedy = await fill_ledger(served, 40)
        modest = await Caller.of(served)
        pages = pages_read(served, monkeypatch)
        long = [greedy.begin("txns", {"limit": 40}) for _ in range(10)]
        await async_until(lambda: len(pages) >= 2)
        await modest.decide(new_txid(), Verdict.ABORT)
        assert len(await modest.ask("txns", {"limit": 1})) == 1
        assert len(pages) < 200
        assert [len(rows) for rows in await asyncio.gather(*long)] == [40] * 10
        assert len(pages) == 401


async def test_too_many_listings_on_one_connection_return_overloaded() -> None:
    async with serving_one(bounds=NodeBounds(listing_page_rows=1)) as served:
        client = await fill_ledger(served, 5)
        asked = [client.begin("txns", {"limit": 5}) for _ in range(limits.LISTINGS_WAITING_MAX + 1)]
        answers = await asyncio.gather(*asked, return_exceptions=True)
        refused = [answer for answer in answers if isinstance(answer, RpcError)]
        assert [error.code for error in refused] == [codes.OVERLOADED]
        assert answers[-1] is refused[0]
        assert len(await client.ask("txns", {"limit": 5})) == 5


async def test_listing_stops_when_client_disconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    async with serving_one(bounds=NodeBounds(listing_page_rows=1)) as served:
        client = await fill_ledger(served, 100)
        other = await Caller.of(served)
        pages = pages_read(served, monkeypatch)
        client.begin("txns", {"limit": 100}).add_done_callback(lambda future: future.exception())
        await async_until(lambda: pages)
        client.conn.close("enough")
        await async_until(lambda: not served.node.handlers.listings._waiting)
        assert len(pages) < 100
        await other.decide(new_txid())


# -- what nobody waits for any more ----------------------------------------------------------------------------------


async def test_finished_range_excludes_unfinished_txids(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listings, "_SCAN_BATCH_SIZE", 2)
    async with serving_one() as served:
        client, log = await Caller.of(served), served.consensus.log
        damaged, *still_open = (new_txid(NOW_MS - ago) for ago in (9_000, 8_000, 7_000, 6_000, 5_000))
        log.append(Decide(damaged, Verdict.ABORT, (), "", "", 0))
        log.append(Heuristic(damaged, "ledger", "committed by hand", 0))
        for txid in reversed(still_open):
            log.append(Decide(txid, Verdict.COMMIT, ("ledger",), "", "", 0))
        assert await client.ask("finished") == {"since_ms": 0, "before_ms": 0}
        log.append(AdvanceHorizon(NOW_MS - 4_000))
        for txid in (damaged, *still_open):
            assert await client.ask("finished") == {"since_ms": 0, "before_ms": txid.ms}
            log.append(Settle(((txid, ("ledger",)),), "ann", 1))
            log.append(Complete(((txid, ("ledger",)),)))
        assert await client.ask("finished") == {"since_ms": 0, "before_ms": NOW_MS - 4_000}


async def test_lagging_node_never_reports_open_txid_as_finished() -> None:
    """Callers delete markers based on this range, and a committed branch without its marker looks damaged."""
    async with serving(Log("n1", "n2")) as (n1, n2):
        n2.consensus.behind = True
        client, txid = await Caller.of(n2), new_txid(NOW_MS - 9_000)
        n1.consensus.log.append(Decide(txid, Verdict.COMMIT, ("ledger",), "", "", 0))
        n1.consensus.log.append(AdvanceHorizon(NOW_MS - 4_000))
        asked = client.begin("finished")
        await async_until(lambda: n2.consensus.log.entries[-1][1] is None)
        assert not asked.done()
        n2.consensus.behind = False
        n2.consensus.catch_up()
        assert await asked == {"since_ms": 0, "before_ms": txid.ms}
        n2.consensus.refusing = Unavailable("there is no leader")
        assert (await client.refused("finished")).code == codes.UNAVAILABLE

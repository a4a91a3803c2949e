"""A key alone commits once and returns its results, at any node. The ledger refuses it if it may have lost the key."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple

import pytest

from raftcoord import AbortCause, AsyncClient, KeyReused, LocalProtocolError, Verdict, limits, txid_for
from raftcoord._internal.env import Env
from raftcoord.api.messages.roster import NodeAddress
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.decisions import Decide
from raftcoord.core.tables.horizon import AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.key_times import BindKey
from raftcoord.core.tables.sagas import BeginStep
from raftcoord.core.tables.version import KEYS_VERSION, RaiseVersion
from raftcoord.errors import ForgottenTxid, FutureTxid, NotYet, Unavailable
from raftcoord.types import NodeName
from tests.node.local_consensus import CLUSTER, Log
from tests.node.world import NO, NOW_MS, SILENCE, YES, Bank, Clock, Served, serving
from tests.support.memory_store import fields

VIRTUAL_TIMEOUT_S = 300
ORDER = {"seats": "A1", "bank": 60}
RESULTS = {"seats": {"booking": 4711}, "bank": None}
HOUR_MS = 3_600_000


class Shop(NamedTuple):
    log: Log
    nodes: list[Served]
    clients: list[AsyncClient]
    seats: Bank
    bank: Bank

    def count_prepares(self) -> int:
        return sum(method == "prepare" for method, _ in self.seats.heard)


@asynccontextmanager
async def open_shop() -> AsyncIterator[Shop]:
    """Two nodes, each with its own client."""
    log = Log("n1", "n2")
    async with serving(log) as nodes, AsyncExitStack() as stack:
        seats = await Bank("seats", prepare=[*YES, RESULTS["seats"]]).join(*nodes)
        bank = await Bank("bank").join(*nodes)
        clients = []
        for seed, each in enumerate(nodes):
            address = NodeAddress("127.0.0.1", each.node.client_port)
            client = AsyncClient([address], env=Env(Clock(), random.Random(seed)), learn_members=False)
            clients.append(await stack.enter_async_context(client))
        yield Shop(log, nodes, clients, seats, bank)


@pytest.mark.parametrize("method", ["submit", "saga"])
async def test_key_without_a_time_commits_once_with_the_same_results(method: str) -> None:
    async with open_shop() as shop:
        shop.nodes[1].consensus.offsets = {NodeName("n1"): -5}  # the nodes propose different times
        calls = [getattr(client, method)(ORDER, key="order", results=True) for client in shop.clients * 2]
        outcomes = await asyncio.gather(*calls)
        assert [(each.txid, each.results) for each in outcomes] == [(outcomes[0].txid, RESULTS)] * 4
        prepares = shop.count_prepares()
        assert (await getattr(shop.clients[1], method)(ORDER, key="order")).results is None
        assert shop.count_prepares() == prepares


async def test_batch_takes_keys_without_a_time() -> None:
    async with open_shop() as shop:
        items: Any = [(("a", None), ORDER), (("a", None), ORDER), ((None, None), ORDER)]
        first, repeat, invalid = [each async for each in shop.clients[0].submit_many(items, results=True)]
        assert (first.txid, repeat.results) == (repeat.txid, RESULTS)
        assert isinstance(invalid.error, LocalProtocolError)


async def test_another_time_is_refused_with_the_first_time_and_outcome() -> None:
    async with open_shop() as shop:
        shop.log.append(Decide(txid_for("order", NOW_MS), Verdict.ABORT, (), "resolved", "", NOW_MS))
        first = await shop.clients[0].submit(ORDER, key="order", created_ms=NOW_MS)
        with pytest.raises(KeyReused, match=f"created_ms={NOW_MS}.*{first.txid} is COMMITTED"):
            await shop.clients[1].submit(ORDER, key="order", created_ms=NOW_MS - 1)
        assert (await shop.clients[1].submit(ORDER, key="order")).txid == first.txid
        assert shop.count_prepares() == 1
        assert len(shop.nodes[0].proposed(BindKey)) == 1


async def test_time_that_the_nodes_refuse_is_not_bound() -> None:
    async with open_shop() as shop:
        shop.log.append(AdvanceHorizon(NOW_MS - HOUR_MS))
        for created_ms, error in (NOW_MS + HOUR_MS, FutureTxid), (NOW_MS - 2 * HOUR_MS, ForgottenTxid):
            with pytest.raises(error):
                await shop.clients[0].submit(ORDER, key="order", created_ms=created_ms)
        assert await shop.clients[0].submit(ORDER, key="order", created_ms=NOW_MS)


async def test_node_with_a_wrong_clock_binds_the_time_of_the_majority() -> None:
    async with open_shop() as shop:
        shop.nodes[0].consensus.offsets = {NodeName("n2"): -HOUR_MS, NodeName("n3"): -HOUR_MS}
        assert (await shop.clients[0].submit(ORDER, key="order")).txid.ms == NOW_MS - HOUR_MS


async def test_node_that_knows_only_its_own_clock_chooses_no_time() -> None:
    async with open_shop() as shop:
        shop.nodes[0].consensus.offsets = {NodeName("n2"): None, NodeName("n3"): None}
        with pytest.raises(Unavailable, match="compare its clock"):
            await shop.clients[0].submit(ORDER, key="order")
        assert not shop.nodes[0].proposed(BindKey)


async def test_aborted_saga_waits_for_the_step_of_a_duplicate() -> None:
    async with open_shop() as shop:
        txid = txid_for("order", NOW_MS)
        shop.log.append(BeginStep(txid, "seats", 7))
        shop.seats.script["abort"] = SILENCE
        shop.bank.leave()
        assert "seats" in (await shop.clients[0].saga(ORDER, txid=txid, wait="completed")).outstanding


async def test_key_outlives_its_decision_and_pays_nothing() -> None:
    async with open_shop() as shop:
        outcome = await shop.clients[0].submit(ORDER, key="order", wait="completed")
        await shop.clients[0].complete(outcome.txid)
        shop.log.append(AdvanceHorizon(NOW_MS + 1))
        with pytest.raises(ForgottenTxid):
            await shop.clients[1].submit(ORDER, key="order")
        assert shop.count_prepares() == 1


async def test_upgraded_cluster_refuses_unknown_keys_until_an_operator_allows_them() -> None:
    async with open_shop() as shop:
        client = shop.clients[0]
        for each in shop.nodes:
            each.consensus.ledger = Ledger(fields(cluster=CLUSTER, version=KEYS_VERSION - 1))
        for options in ({"key": "new"}, {"results": True}):
            with pytest.raises(NotYet, match="raftcoord upgrade"):
                await client.submit(ORDER, **options)
        earlier = await client.submit(ORDER, key="earlier", created_ms=NOW_MS - 1)

        shop.log.append(RaiseVersion(KEYS_VERSION))
        with pytest.raises(NotYet, match=r"upgraded.*txn allow-keys"):
            await client.submit(ORDER, key="earlier")
        assert (await client.submit(ORDER, key="earlier", created_ms=NOW_MS - 1)).txid == earlier.txid
        assert (await client.submit(ORDER, key="earlier")).txid == earlier.txid
        assert shop.count_prepares() == 1
        assert [await client.admin.allow_keys() for _ in range(2)] == ["upgrade", None]
        assert await client.submit(ORDER, key="new")


async def test_lowered_horizon_refuses_unknown_keys() -> None:
    async with open_shop() as shop:
        shop.log.append(AdvanceHorizon(NOW_MS + HOUR_MS))
        shop.log.append(LowerHorizon(NOW_MS + HOUR_MS, NOW_MS - 1, "ann", NOW_MS))
        with pytest.raises(NotYet, match="horizon was lowered"):
            await shop.clients[0].submit(ORDER, key="order")


async def test_large_results_abort_before_the_commit() -> None:
    async with open_shop() as shop:
        half = [*YES, "x" * (limits.STORED_RESULTS_BYTES_MAX // 2)]
        shop.seats.script["prepare"] = shop.bank.script["prepare"] = half
        assert await shop.clients[0].submit(ORDER)
        outcome = await shop.clients[0].submit(ORDER, key="order", results=True, wait="completed")
        assert (outcome.committed, outcome.cause, outcome.code) == (False, AbortCause.REFUSED, "results-too-large")
        assert shop.seats.told(outcome.txid)[0] == shop.bank.told(outcome.txid)[0] == "abort"
        assert [each.results for each in shop.nodes[0].proposed(Decide)] == [None, None]


@pytest.mark.parametrize("key", [None, "order"])
async def test_outcome_names_the_participants_that_have_not_applied_it(key: str | None) -> None:
    async with open_shop() as shop:
        assert (await shop.clients[0].submit(ORDER, wait="decided")).outstanding == ("seats", "bank")
        assert (await shop.clients[0].submit(ORDER)).outstanding == ()
        assert (await shop.clients[0].submit(ORDER, wait="completed")).outstanding == ()
        shop.bank.script["commit"] = SILENCE
        for client in shop.clients:
            outcome = await client.submit(ORDER, key=key, wait="completed")
            assert (outcome.committed, outcome.outstanding) == (True, ("bank",))


async def test_participant_that_refused_is_not_outstanding() -> None:
    async with open_shop() as shop:
        shop.seats.script["abort"] = SILENCE
        shop.bank.script["prepare"] = NO
        for client in shop.clients:
            assert (await client.saga(ORDER, key="order", wait="completed")).outstanding == ("seats",)


async def test_reason_of_an_earlier_release_loses_its_prefix() -> None:
    async with open_shop() as shop:
        shop.seats.script["prepare"] = [0, "[sold-out] no seat is left", "voted-no", "sold-out"]
        stored = txid_for("stored", NOW_MS)
        shop.log.append(Decide(stored, Verdict.ABORT, (), "[sold-out] no seat is left", "seats", NOW_MS))
        for found in (await shop.clients[0].submit(ORDER), await shop.clients[0].status(stored)):
            assert (found.branch, found.code, found.reason) == ("seats", "sold-out", "no seat is left")

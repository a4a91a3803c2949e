"""How a node stores the reports of resolvers and participants."""

import asyncio
from typing import Any

import pytest

from raftcoord.node.handlers import lookups
from raftcoord.node.participants.reports import REPORTERS_MAX
from raftcoord.rpc.codes import RpcError
from tests.node.local_consensus import Log
from tests.node.world import Bank, Caller, Served, new_txid, serving

REAL_TIME = True


async def reports(served: Served) -> list[tuple[Any, ...]]:
    """Return the branch, reporter and problem of each report in the node's status."""
    status = await (await Caller.of(served)).ask("node")
    return [(each["branch"], each["reporter"][0], each["trouble"]) for each in status["reports"]]


async def test_status_shows_latest_report_per_resolver() -> None:
    async with serving(Log("n1"), resources=("ledger",)) as (served,):
        caller = await Caller.of(served)
        await caller.ask("report", "ledger", "a" * 32, "it is down")
        await caller.ask("report", "ledger", "a" * 32)
        await caller.ask("report", "made-up", "a" * 32, "it is no resource")
        assert await reports(served) == [("ledger", "a", "")]
        for reporter in "bcdef":
            await caller.ask("report", "ledger", reporter * 32)
        assert [reporter for _, reporter, _ in await reports(served)] == list("bcdef"[-REPORTERS_MAX:])


async def test_participant_reports_only_its_own_problems() -> None:
    async with serving(Log("n1")) as (served,):
        bank = await Bank("bank").join(served)
        await bank.ask("report", "bank", "a" * 32, "disk full")
        assert await reports(served) == [("bank", "a", "disk full")]
        with pytest.raises(RpcError, match="it may ask for its own only"):
            await bank.ask("report", "other", "a" * 32)
        await bank.ask("report", "bank", "a" * 32)
        assert await reports(served) == []


async def test_look_up_reports_unresponsive_resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lookups, "POLL_MS", 1)
    async with serving(Log("n1"), resources=("orders", "stock")) as (served,):
        operator, resolver = await Caller.of(served), await Caller.of(served)
        assert await operator.ask("look_up", "k") == [{}, []]
        assert await resolver.ask("poll_look_ups", "orders") == []
        monkeypatch.setattr(lookups, "POLL_MS", 30_000)
        looking = asyncio.ensure_future(operator.ask("look_up", "k"))
        assert await resolver.ask("poll_look_ups", "orders") == ["k"]
        with pytest.raises(RpcError, match="expected at most 100 lists"):
            await resolver.ask("look_up_result", "orders", "k", [["attempt"]])
        row = ["attempt", bytes(new_txid()), "k", "", "failed", 1, "sold out", "", "", 0, 0]
        await resolver.ask("look_up_result", "orders", "another key", [])
        await resolver.ask("look_up_result", "orders", "k", [row])
        assert await looking == [{"orders": [row]}, []]
        monkeypatch.setattr(lookups, "ANSWER_MS", 1)
        assert await operator.ask("look_up", "k") == [{}, ["orders"]]

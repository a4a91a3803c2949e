"""What a node keeps of the reports of resolvers and participants."""

from __future__ import annotations

from typing import Any

import pytest

from raftcoord.node.reports import REPORTERS_MAX
from raftcoord.rpc.codes import RpcError
from tests.node.local_consensus import Log
from tests.node.world import Bank, Caller, Served, serving

REAL_TIME = True


async def reports(served: Served) -> list[tuple[Any, ...]]:
    """Branch, reporter and trouble of each, as the node shows them."""
    status = await (await Caller.of(served)).ask("node")
    return [(each["branch"], each["reporter"][0], each["trouble"]) for each in status["reports"]]


async def test_the_last_report_of_each_resolver_is_shown_and_their_number_is_bounded() -> None:
    async with serving(Log("n1"), resources=("ledger",)) as (served,):
        caller = await Caller.of(served)
        await caller.ask("report", "ledger", "a" * 32, "it is down")
        await caller.ask("report", "ledger", "a" * 32)
        await caller.ask("report", "made-up", "a" * 32, "it is no resource")
        assert await reports(served) == [("ledger", "a", "")]
        for reporter in "bcdef":
            await caller.ask("report", "ledger", reporter * 32)
        assert [reporter for _, reporter, _ in await reports(served)] == list("bcdef"[-REPORTERS_MAX:])


async def test_a_participant_reports_only_on_itself_and_is_shown_while_it_is_in_trouble() -> None:
    async with serving(Log("n1")) as (served,):
        bank = await Bank("bank").join(served)
        await bank.ask("report", "bank", "a" * 32, "disk full")
        assert await reports(served) == [("bank", "a", "disk full")]
        with pytest.raises(RpcError, match="it may ask for its own only"):
            await bank.ask("report", "other", "a" * 32)
        await bank.ask("report", "bank", "a" * 32)
        assert await reports(served) == []

"""The events that observers receive, from a submit to its last acknowledgement."""

from typing import Any

import pytest

from raftcoord.errors import LocalProtocolError
from raftcoord.limits import NodeBounds
from raftcoord.telemetry import events
from raftcoord.types import State, Verdict, Vote
from tests.node.world import NO, Bank, Caller, new_txid, serving_one
from tests.support.until import async_until


async def test_observer_sees_whole_transaction() -> None:
    seen: list[Any] = []
    async with serving_one() as served:
        served.node.events.attach(seen.append)
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
    submitting, *others = (event for event in seen if type(event) is not events.Applied)
    assert submitting._replace(by=submitting.by.partition(" at ")[0]) == events.Submitting(txid, ("a",), "test")
    assert others == [
        events.Asking(txid, "a"),
        events.Voted(txid, "a", Vote.yes()),
        events.Decided(txid, State.COMMITTED),
        events.Delivering(txid, "a", Verdict.COMMIT),
        events.Acknowledged(txid, "a"),
    ]


async def test_observer_sees_refused_requests() -> None:
    seen: list[Any] = []
    async with serving_one() as served:
        served.node.events.attach(seen.append)
        client, txid = await Caller.of(served), new_txid()
        await client.refused("complete", txid, ["a"])
        await client.refused("status", txid, 1)
    refused = [event for event in seen if type(event) is events.Refused]
    assert [event.operation for event in refused] == ["complete", "status"]
    assert all(isinstance(event.error, LocalProtocolError) for event in refused)


async def test_failing_observer_does_not_change_outcome() -> None:
    def broken(event: Any) -> None:
        raise ValueError

    async with serving_one() as served:
        served.node.events.attach(broken)
        banks = [await Bank("a").join(served), await Bank("b", prepare=NO).join(served)]
        client, txid = await Caller.of(served), new_txid()
        assert (await client.submit(txid, "a", "b"))[0] == State.ABORTED
        await banks[0].hears("abort", txid)
        again = new_txid()
        assert (await client.submit(again, "a"))[0] == State.COMMITTED
        await banks[0].hears("commit", again)
        await async_until(lambda: served.consensus.ledger.open_count == 0)
        assert not served.halted


async def test_no_events_are_created_without_observer(monkeypatch: pytest.MonkeyPatch) -> None:
    made: list[Any] = []
    for kind in (events.Submitting, events.Asking, events.Voted, events.Decided, events.Delivering):
        monkeypatch.setattr(kind, "__init__", lambda *args: made.append(args))
    async with serving_one(bounds=NodeBounds(traces_max=0)) as served:
        bank, client, txid = await Bank("a").join(served), await Caller.of(served), new_txid()
        await client.submit(txid, "a")
        await bank.hears("commit", txid)
    assert not made

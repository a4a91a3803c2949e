"""Serves a participant whose last commit is several days old."""

import time
from typing import Any
from unittest import mock

from raftcoord.participants.interface import Participant
from raftcoord.types import TxId
from tests.participants.worker.fake_node import FakeNode, serving


def commit_in_the_past(participant: Participant, payload: Any, hours: float) -> TxId:
    then_ms = int(time.time() * 1000) - int(hours * 3_600_000)
    txid = TxId.new(then_ms)
    with mock.patch.multiple(time, time=lambda: then_ms / 1000, time_ns=lambda: then_ms * 1_000_000):
        assert participant.prepare(txid, payload)
        participant.commit(txid)
    return txid


async def kept_by_first_sweep(participant: Participant, payloads: list[Any]) -> list[bool]:
    """Return which of three expired commits are kept. They precede the stop by two hours, half an hour and no time."""
    ages = zip(payloads, [202, 200.5, 200], strict=True)
    txids = [commit_in_the_past(participant, payload, hours) for payload, hours in ages]
    node = FakeNode()
    async with serving(participant, node):
        await node.ask("abort", TxId.new())
        return [await node.ask("commit", txid) is True for txid in txids]


async def repeat_commit_after_stop(participant: Participant, payload: Any, days: int) -> list[bool]:
    """Return whether the repeated commit is acknowledged after the start, and after the next sweep."""
    txid = commit_in_the_past(participant, payload, hours=days * 24)
    node = FakeNode()
    acknowledged = []
    async with serving(participant, node) as worker:
        for _ in range(2):
            await node.ask("abort", TxId.new())  # other requests can arrive first
            acknowledged.append(await node.ask("commit", txid) is True)
            worker._agenda.request("sweep")
    return acknowledged

"""A node that is still running a decided txid has not compared the payloads, so its refusal is not final."""

import asyncio
from typing import Any

import pytest

from raftcoord import InDoubt, Outcome, TxId
from raftcoord.errors import KeyReused, TxidUsed
from raftcoord.rpc.codes import to_rpc
from tests.client.scripted_node import ClientOf, Step, cluster, committed, in_turn

TXID = TxId.new()
KEY = {"key": "order-1", "created_ms": TXID.ms}
RUNNING = to_rpc(TxidUsed("it is running", TXID))
OTHER_PAYLOADS = to_rpc(TxidUsed("it had other payloads", TXID, tuple(committed())))


async def repeat(client_of: ClientOf, responses: Step, options: dict[str, Any]) -> Outcome:
    async with cluster(1) as nodes, client_of(nodes) as client:
        nodes[0].answers.update({"submit": responses, "await": committed(), "status": committed()})
        nodes[0].answers["bind_key"] = [TXID.ms, True, None, None]
        outcome: Outcome = await client.submit({"bank": "pay"}, **options)
        return outcome


@pytest.mark.parametrize("options", [KEY, {"txid": TXID}])
def test_repeat_gets_its_outcome_from_a_lagging_node(client_of: ClientOf, options: dict[str, Any]) -> None:
    assert asyncio.run(repeat(client_of, in_turn(RUNNING, RUNNING, committed()), options)).committed


def test_other_payloads_are_refused_when_the_node_has_caught_up(client_of: ClientOf) -> None:
    with pytest.raises(KeyReused):
        asyncio.run(repeat(client_of, in_turn(RUNNING, RUNNING, OTHER_PAYLOADS), KEY))


def test_repeat_is_in_doubt_if_the_node_does_not_catch_up(client_of: ClientOf) -> None:
    with pytest.raises(InDoubt):
        asyncio.run(repeat(client_of, in_turn(RUNNING), {**KEY, "timeout": 0.5}))

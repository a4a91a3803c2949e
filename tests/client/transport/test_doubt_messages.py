"""The message of InDoubt does not quote a later refusal, which would say that nothing was attempted."""

import asyncio

import pytest

from raftcoord import InDoubt, TxId, Verdict
from raftcoord.consensus.proposals import NO_LEADER_MESSAGE
from raftcoord.errors import TxidUsed, Unavailable
from raftcoord.rpc.codes import to_rpc
from tests.client.scripted_node import HANG_UP, ClientOf, cluster, committed, in_turn


@pytest.mark.parametrize("method", ["decide", "submit"])
def test_in_doubt_message_omits_later_rejection(client_of: ClientOf, method: str) -> None:
    answer = in_turn(HANG_UP, to_rpc(Unavailable(NO_LEADER_MESSAGE)))

    async def scene() -> None:
        async with cluster(3) as nodes, client_of(nodes) as client:
            for node in nodes:
                node.answers.update(dict.fromkeys((method, "resolve"), answer))
            if method == "decide":
                asked = client.decide(TxId.new(), Verdict.COMMIT, timeout=0.5)
            else:
                asked = client.submit({"bank": "pay"}, timeout=0.5)
            with pytest.raises(InDoubt, match="connection") as raised:
                await asked
        assert "nothing was attempted" not in str(raised.value)
        assert "try again" not in str(raised.value)

    asyncio.run(scene())


def test_in_doubt_message_omits_payload_check_error(client_of: ClientOf) -> None:
    txid = TxId.new()
    submit = in_turn(to_rpc(TxidUsed("it is running", txid)), to_rpc(Unavailable(NO_LEADER_MESSAGE)))

    async def scene() -> None:
        async with cluster(3) as nodes, client_of(nodes) as client:
            for node in nodes:
                node.answers.update({"submit": submit, "await": committed()})
            with pytest.raises(InDoubt, match="the txid already has an outcome") as raised:
                await client.submit({"bank": "pay"}, txid=txid, timeout=0.3)
        assert "nothing was" not in str(raised.value)
        assert "try again" not in str(raised.value)

    asyncio.run(scene())

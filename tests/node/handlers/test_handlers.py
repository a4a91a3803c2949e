"""A node has a handler for every operation of the table. A new operation needs only an entry there and a handler."""

from typing import Annotated, Any, NamedTuple

import pytest

from raftcoord import AsyncClient, LocalProtocolError
from raftcoord.api import answers, fields
from raftcoord.api.answers import Codec
from raftcoord.api.operations import OPERATIONS, Operation
from raftcoord.node.access import callers
from raftcoord.rpc.codes import RpcError
from raftcoord.tls.principals import Role
from tests.node.world import Bank, Caller, new_txid, serving_one


async def test_operations_are_restricted_by_role() -> None:
    async with serving_one() as served:
        for role in Role:
            methods = served.node.handlers.methods_for_role(role)
            assert {each.operation for each in methods.values()} == {
                each for each in OPERATIONS if each.method_for(role)
            }
        bank = await Bank("a").join(served)
        with pytest.raises(RpcError, match="unknown method 'close'"):
            await bank.ask("close", [[new_txid(), ["a"]]], "a", "it wants to")


# -- another operation: an entry and a function ------------------------------------------------------------------------


class ShoutRequest(NamedTuple):
    """The request of the test operation."""

    text: Annotated[str, fields.OPERATOR_REASON]
    times: Annotated[int, fields.make_limit_field(3)] = 1


def _loud(result: Any) -> str:
    if type(result) is not str:
        raise answers.UnreadableAnswer(result)
    return result


SHOUT = Operation("shout", ShoutRequest, Codec(_loud, lambda text: text), [Role.CLIENT])


def shout(request: ShoutRequest, caller: callers.Caller, answer: callers.OnAnswer) -> None:
    answer(request.text.upper() * request.times)


async def test_client_can_call_newly_registered_operation() -> None:
    async with serving_one() as served:
        served.node.handlers.add(SHOUT, shout)
        async with AsyncClient.from_addresses([f"127.0.0.1:{served.node.client_port}"]) as client:
            assert await client.ask(SHOUT, "hurry", 2) == "HURRYHURRY"
            assert await client.ask(SHOUT, "hurry") == "HURRY"
            for given in (("hurry", 4), ("", 1), (), ("a", 1, 1)):
                with pytest.raises(LocalProtocolError):  # before anything is sent
                    await client.ask(SHOUT, *given)
        caller = await Caller.of(served)
        assert (await caller.refused("shout", "hurry", 4)).code == "bad_request"
        with pytest.raises(RpcError, match="unknown method"):
            await (await Bank("a").join(served)).ask("shout", "hurry")

"""The keys for tickets are random, and expire."""

from __future__ import annotations

import re
from typing import Any

from raftcoord import AsyncClient
from raftcoord.api.operations import TICKET_KEY, EmptyRequest
from raftcoord.client.txn.joined.keys import TicketKeys as CachedKeys
from raftcoord.node.ticket_keys import TicketKeys
from raftcoord.tls.principals import Role
from tests.node.local_consensus import Log
from tests.node.world import Caller, serving


def test_key_rotates_hourly_and_expires_after_two_hours() -> None:
    keys = TicketKeys(iter((0, 3599, 3600, 7200, 20_000)).__next__)
    nobody: Any = None
    answers: list[Any] = []
    for _ in range(5):
        keys.describe(EmptyRequest(), nobody, answers.append)
    first, same, second, third, fourth = (each["key"] for each in answers)
    assert first == same
    assert len({first, second, third, fourth}) == 4
    assert re.fullmatch("[0-9a-f]{16} [0-9a-f]{64}", f"{answers[0]['id']} {first}")
    valid = [{key["key"]: key["left_ms"] // 1000 for key in each["valid"]} for each in answers[2:]]
    assert valid == [{second: 7200, first: 3600}, {third: 7200, second: 3600}, {fourth: 7200}]


def test_only_clients_and_operators_get_keys() -> None:
    assert {role for role in Role if TICKET_KEY.method_for(role)} == {Role.CLIENT, Role.OPERATOR}


async def test_stopping_node_provides_its_keys_and_callers_choose_another() -> None:
    """A service needs the keys, because callers sign with them until the node closes their connections."""
    async with serving(Log("n1", "n2")) as nodes:
        addresses = [f"127.0.0.1:{each.node.client_port}" for each in nodes]
        async with AsyncClient.from_addresses(addresses, prefer="any") as client:
            services = client._services()
            first = await CachedKeys(services.side_channel).get_signing_key(services.requests, 10)
            callers = {each: await Caller.of(each) for each in nodes}
            owners = {(await caller.ask("ticket_key"))["id"]: each for each, caller in callers.items()}
            await (stopping := owners[first[0]]).node._drain()
            assert (await callers[stopping].ask("ticket_key"))["key"] == first[1]
            fetched, _ = await CachedKeys(services.side_channel).get_signing_key(services.requests, 10)
            assert owners[fetched] is not stopping

"""The keys for tickets are random, and expire."""

from __future__ import annotations

import re
from typing import Any

from raftcoord.api.operations import TICKET_KEY, EmptyRequest
from raftcoord.node.ticket_keys import TicketKeys
from raftcoord.tls.principals import Role
from tests.node.world import Caller, serving_one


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


async def test_stopping_node_still_provides_its_keys() -> None:
    """Callers sign with its key until it closes their connections."""
    async with serving_one() as served:
        caller = await Caller.of(served)
        key = (await caller.ask("ticket_key"))["key"]
        served.node._port.start_draining()
        assert (await caller.ask("ticket_key"))["key"] == key

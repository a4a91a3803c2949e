"""A ticket or receipt header is accepted only in its canonical form."""

import random
from dataclasses import replace
from typing import Any

import pytest

from raftcoord import TxId, limits
from raftcoord.api.messages.tickets import Receipt, ReceiptState, Ticket

TICKET = Ticket("a" * 16, TxId.new(1, bytes(10)), "b" * 16, "stock", 10**14, 600_000, ("a-1", "b")).with_signature(
    "key"
)
RECEIPT = Receipt("b" * 16, ReceiptState.PREPARED, ("stock", "a-1"))
PIECES = [*"01afAZ.+- ,\n\r\0\u0663\ud800", "", "..", "9" * 5000, "+a" * 40, " a" * 40, "a-" * 600]


@pytest.mark.parametrize("original", [TICKET, RECEIPT], ids=["ticket", "receipt"])
def test_mutated_header_is_rejected_or_round_trips(original: Any) -> None:
    chance, accepted = random.Random(1), 0
    for _ in range(20_000):
        text = original.header
        for _ in range(chance.randint(1, 3)):
            at = chance.randint(0, len(text))
            text = text[:at] + chance.choice(PIECES) + text[at + chance.choice((0, 1, 1, 9)) :]
        if (found := original.parse(text)) is not None:
            accepted += 1
            assert found.header == text
            assert original is RECEIPT or found.is_signed_with("key") == (found == TICKET)
    assert accepted > 100
    assert [original.parse(each) for each in (None, b"1", 1, "")] == [None] * 4


def test_longest_headers_are_accepted() -> None:
    first, *others = ["n" * limits.NAME_LENGTH_MAX] * limits.TICKET_NAMES_MAX
    for each in (replace(TICKET, resource=first, used=tuple(others)), RECEIPT._replace(branches=(first, *others))):
        assert each.parse(each.header) == each

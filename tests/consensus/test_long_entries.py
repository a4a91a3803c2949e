"""A long entry is checked column by column, and a short one row by row. Both accept the same decisions."""

from typing import Any

import msgpack
import pytest

from raftcoord import limits
from raftcoord.consensus.entries import _COLUMNAR_COMMANDS_MIN, decode_forwarded
from raftcoord.core.commands import encode_command, encode_entry
from raftcoord.core.tables.decisions import Decide
from raftcoord.errors import RemoteProtocolError
from raftcoord.types import TxId, Verdict

USUAL = msgpack.unpackb(encode_command(Decide(TxId.new(5, bytes(10)), Verdict.COMMIT, ("bank",), "", "", 5)))
VALUES: list[Any] = [
    *(None, True, False, 1.0, -1, 0, 1, 2, 99, limits.TIME_MS_MAX, limits.TIME_MS_MAX + 1),
    *(b"", b"bank", bytes(16), bytes(17), "", "bank", [], [1], [b"bank"], [["bank"]]),
    *("x" * (limit + more) for limit in (limits.NAME_LENGTH_MAX, limits.REASON_LENGTH_MAX) for more in (0, 1)),
    *(["bank"] * (limits.BRANCHES_MAX + more) for more in (0, 1)),
]


def accepted(rows: list[Any]) -> list[Any] | None:
    try:
        return list(decode_forwarded(encode_entry(1, 1, 1, [msgpack.packb(row) for row in rows])))
    except RemoteProtocolError:
        return None


@pytest.mark.parametrize("field", range(len(USUAL) + 1))
def test_batch_validation_matches_single_validation(field: int) -> None:
    assert 1 < _COLUMNAR_COMMANDS_MIN <= 20
    usual = accepted([USUAL])
    assert usual is not None
    for odd in (USUAL[:field], *([*USUAL[:field], value, *USUAL[field + 1 :]] for value in VALUES)):
        alone = accepted([odd])
        assert accepted([USUAL] * 10 + [odd] + [USUAL] * 10) == (alone and usual * 10 + alone + usual * 10), odd
        assert accepted([odd] * 20) == (alone and alone * 20), odd

"""Malformed node responses are rejected."""

from typing import Any

import pytest

from raftcoord.api import answers
from raftcoord.api.answers import UnreadableAnswer
from raftcoord.types import State, TxId

TXID = TxId.new()
ROW: dict[str, Any] = {
    "txid": bytes(TXID),
    "state": 1,
    "branches": ["a"],
    "outstanding": [],
    "reason": "",
    "branch": "",
    "at_ms": 5,
    "term": 1,
    "index": 2,
}


def test_valid_row_is_decoded() -> None:
    assert answers.ROW_OR_NONE.read(ROW) == {**ROW, "txid": TXID, "state": State.COMMITTED, "cause": None, "code": None}
    progress = {"phase": "preparing", "ballots": {"a": "asked"}}
    assert answers.ROW_OR_NONE.read({**ROW, "running": progress})["running"] == progress


@pytest.mark.parametrize("field", ROW)
@pytest.mark.parametrize("junk", [None, True, [1], {"a": 1}, 2.0, b"x", "x"])
def test_row_with_wrong_field_type_is_rejected(field: str, junk: object) -> None:
    if type(junk) is not type(ROW[field]) or junk == b"x" or junk == [1]:
        with pytest.raises(UnreadableAnswer):
            answers.ROW_OR_NONE.read({**ROW, field: junk})


@pytest.mark.parametrize("field", ROW)
def test_row_with_missing_field_is_rejected(field: str) -> None:
    with pytest.raises(UnreadableAnswer):
        answers.ROW_OR_NONE.read({key: value for key, value in ROW.items() if key != field})


@pytest.mark.parametrize("state", [True, 1.0, 4, None, [1]])
def test_non_integer_state_is_rejected(state: object) -> None:
    with pytest.raises(UnreadableAnswer):
        answers.TXN_STATUS.read([state, "", "", 1, 1])
    with pytest.raises(UnreadableAnswer):
        answers.FINAL_STATUS.read([state, "", "", 1, 1])

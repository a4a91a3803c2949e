"""One table says what a node can be asked: both ends encode and decode by it."""

from __future__ import annotations

from typing import Any

import pytest

from raftcoord import LocalProtocolError, TxId, limits
from raftcoord.api import operations
from raftcoord.api.operations import OPERATIONS, Operation
from raftcoord.rpc import frames
from raftcoord.types import State, Verdict

TXID = TxId.new()
GIVEN: dict[str, tuple[tuple[Any, ...], list[Any]]] = {
    "decide": (
        (TXID.hex(), Verdict.COMMIT, ["a", "b"], "", 5000),
        [bytes(TXID), 1, ["a", "b"], "", 5000],
    ),
    "submit": ((TXID, {"a": (1, 2)}, 5000, "completed"), [bytes(TXID), {"a": [1, 2]}, 5000, "completed"]),
    "saga": (
        (TXID, [{"a": 1}, {"b": {"$result": "a.number"}}], 5000, "decided"),
        [bytes(TXID), {"a": 1, "b": {"$result": "a.number"}}, 5000, "decided"],
    ),
    "call": ((TXID, "a", (1, {"b": 2}), 9000, 5000), [bytes(TXID), "a", [1, {"b": 2}], 9000, 5000]),
    "alive": (([TXID],), [[bytes(TXID)]]),
    "take_back": ((TXID, ["a"], 5000), [bytes(TXID), ["a"], 5000]),
    "finish": ((TXID, ["a"], 5000), [bytes(TXID), ["a"], 5000]),
    "status": ((TXID,), [bytes(TXID)]),
    "status_of_branch": ((TXID, "a"), [bytes(TXID), "a"]),
    "resolve": ((TXID, 5000), [bytes(TXID), 5000]),
    "resolve_branch": ((TXID, "a", 5000), [bytes(TXID), "a", 5000]),
    "await": ((TXID, 5000), [bytes(TXID), 5000]),
    "watch": ((7, "01A2", 5000), [7, "01a2", 5000]),
    "in_flight": ((None, ["a", "b"]), [None, ["a", "b"]]),
    "pause_commits": (("a1" * 16, ["a", "b"]), ["a1" * 16, ["a", "b"]]),
    "complete": ((TXID, None), [bytes(TXID), None]),
    "node": ((), []),
    "txns": ((State.ABORTED, 7, TXID), [{"state": "aborted", "limit": 7, "before": bytes(TXID)}]),
    "finished": ((), []),
    "show": ((TXID,), [bytes(TXID)]),
    "trace": ((TXID,), [bytes(TXID)]),
    "damages": ((7, None), [{"limit": 7, "txid": None}]),
    "report_damage": ((TXID, "a", "gone"), [bytes(TXID), "a", "gone"]),
    "report": (("ledger", "a1" * 16), ["ledger", "a1" * 16]),
    "postponed": ((TXID, "a", "no paper"), [bytes(TXID), "a", "no paper"]),
    "acts": ((7, TXID), [{"limit": 7, "before": bytes(TXID)}]),
    "acknowledge": ((TXID, "a", "ann"), [bytes(TXID), "a", "ann"]),
    "acknowledge_all": ((None, 5, "ann"), [None, 5, "ann"]),
    "close": (({TXID: ["a"]}, "ann", "sold"), [[[bytes(TXID), ["a"]]], "ann", "sold"]),
    "record_outcome": (
        (TXID, Verdict.ABORT, ["a"], "ann", "it is in no database"),
        [bytes(TXID), 0, ["a"], "ann", "it is in no database"],
    ),
    "change_members": (("add", "n4"), ["add", "n4"]),
    "lower_horizon": (("ann", 0), ["ann", 0]),
    "raise_version": ((), []),
    "participants": (("bank-a",), ["bank-a"]),
    "replace_participant": (("bank-a", None, "ann"), ["bank-a", None, "ann"]),
    "forget_participant": (("bank-a", "ann"), ["bank-a", "ann"]),
    "lock": (
        ("a1" * 16, 1, ["b", "a"], False, "worker", 7, 1000, 5000),
        ["a1" * 16, 1, ["a", "b"], False, "worker", 7, 1000, 5000],
    ),
    "unlock": (("a1" * 16, (1, 2)), ["a1" * 16, [1, 2]]),
    "renew": (("a1" * 16, 3, [1, 2]), ["a1" * 16, 3, [1, 2]]),
    "locks": ((7, "a"), [{"limit": 7, "name": "a"}]),
    "break_lock": (("a", "ann", "she is away"), ["a", "ann", "she is away"]),
}
"""By operation: what a caller gives in Python, and what goes over the wire."""


def sent(value: Any) -> Any:
    """``value`` as it comes out of a frame."""
    header = 4
    return frames.decode(frames.encode((frames.REQUEST, 1, "x", value), frames.packer(), 1 << 21)[header:])[3]


@pytest.mark.parametrize("operation", OPERATIONS, ids=[each.name for each in OPERATIONS])
def test_what_a_caller_gives_is_what_the_node_reads(operation: Operation[Any, Any]) -> None:
    given, wire = GIVEN[operation.name]
    request = operation.given(*given)
    params = sent(operation.encode(request))
    assert params == wire
    assert sent(operation.encode(operation.decode(params))) == wire
    assert operation.decode(params)._fields == operation.names


def test_what_is_left_out_is_its_default() -> None:
    assert operations.PARTICIPANTS.encode(operations.ParticipantListing()) == ()
    assert operations.PARTICIPANTS.decode([]) == operations.ParticipantListing("")
    asked = operations.CHANGE_MEMBERS.decode(["add", "n4"])
    assert (asked.why, operations.CHANGE_MEMBERS.encode(asked)) == ("", ("add", "n4")), "as the release before asks"
    assert operations.TRANSACTIONS.decode([{}]) == operations.Listing(None, 100, None)
    assert operations.DAMAGES.decode([{"limit": limits.DAMAGES_MAX}]) == operations.DamageListing(limits.DAMAGES_MAX)


@pytest.mark.parametrize("operation", OPERATIONS, ids=[each.name for each in OPERATIONS])
def test_one_parameter_too_many_or_too_few_is_refused(operation: Operation[Any, Any]) -> None:
    _, wire = GIVEN[operation.name]
    with pytest.raises(LocalProtocolError):
        operation.decode([*wire, 1])
    if wire and operation is not operations.PARTICIPANTS:
        with pytest.raises(LocalProtocolError):
            operation.decode(wire[:-1])


def test_a_txid_that_is_written_in_two_ways_is_one() -> None:
    """Only the branches that were given last were closed."""
    hyphened = f"{TXID.hex()[:8]}-{TXID.hex()[8:]}"
    with pytest.raises(LocalProtocolError, match="given twice"):
        operations.CLOSE.given({TXID.hex(): ["a"], hyphened: ["b"]}, "ann", "sold")
    with pytest.raises(LocalProtocolError, match="given twice"):
        operations.CLOSE.decode([[[bytes(TXID), ["a"]], [bytes(TXID), ["b"]]], "ann", "sold"])

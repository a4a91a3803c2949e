"""Request encoding and decoding with the shared operation table."""

from typing import Any

import pytest

from raftcoord import LocalProtocolError, limits
from raftcoord.api import operations
from raftcoord.api.operations import OPERATIONS, Operation
from raftcoord.rpc import frames
from tests.api.sample_requests import GIVEN, TXID


def sent(value: Any) -> Any:
    """Return ``value`` after a round trip through the wire format."""
    header = 4
    return frames.decode(frames.encode((frames.REQUEST, 1, "x", value), frames.get_packer(), 1 << 21)[header:])[3]


@pytest.mark.parametrize("operation", OPERATIONS, ids=[each.name for each in OPERATIONS])
def test_operation_arguments_round_trip(operation: Operation[Any, Any]) -> None:
    given, wire = GIVEN[operation.name]
    request = operation.build_request(*given)
    params = sent(operation.encode(request))
    assert params == wire
    assert sent(operation.encode(operation.decode(params))) == wire
    assert operation.decode(params)._fields == operation.names


def test_omitted_arguments_get_their_defaults() -> None:
    assert operations.PARTICIPANTS.encode(operations.ListParticipantsRequest()) == ()
    assert operations.PARTICIPANTS.decode([]) == operations.ListParticipantsRequest("")
    asked = operations.CHANGE_MEMBERS.decode(["add", "n4"])
    assert (asked.why, operations.CHANGE_MEMBERS.encode(asked)) == ("", ("add", "n4")), "as the release before asks"
    assert operations.TRANSACTIONS.decode([{}]) == operations.ListTransactionsRequest(None, 100, None)
    assert operations.DAMAGES.decode([{"limit": limits.DAMAGES_MAX}]) == operations.ListDamageRequest(
        limits.DAMAGES_MAX
    )


@pytest.mark.parametrize("operation", OPERATIONS, ids=[each.name for each in OPERATIONS])
def test_wrong_parameter_count_is_rejected(operation: Operation[Any, Any]) -> None:
    _, wire = GIVEN[operation.name]
    with pytest.raises(LocalProtocolError):
        operation.decode([*wire, -1])
    if wire and operation is not operations.PARTICIPANTS:
        with pytest.raises(LocalProtocolError):
            operation.decode(wire[:-1])


def test_duplicate_txid_in_two_formats_is_rejected() -> None:
    """Otherwise only the branches of the last entry would be closed."""
    hyphened = f"{TXID.hex()[:8]}-{TXID.hex()[8:]}"
    with pytest.raises(LocalProtocolError, match="given twice"):
        operations.CLOSE.build_request({TXID.hex(): ["a"], hyphened: ["b"]}, "ann", "sold")
    with pytest.raises(LocalProtocolError, match="given twice"):
        operations.CLOSE.decode([[[bytes(TXID), ["a"]], [bytes(TXID), ["b"]]], "ann", "sold"])

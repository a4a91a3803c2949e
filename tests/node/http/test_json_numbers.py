"""Over HTTP, 5.0 is accepted for an integer parameter, even inside a list."""

import pytest

from raftcoord import LocalProtocolError, TxId
from raftcoord.api import operations
from raftcoord.node.http.as_json import build_request


def test_list_of_integers_accepts_only_whole_numbers() -> None:
    assert list(build_request(operations.UNLOCK, {"lease": "ab" * 16, "numbers": [7.0, 8]}).numbers) == [7, 8]
    with pytest.raises(LocalProtocolError, match="positive integer"):
        build_request(operations.UNLOCK, {"lease": "ab" * 16, "numbers": [7.5]})


def test_payload_keeps_its_floats() -> None:
    request = build_request(operations.SAGA, {"txid": str(TxId.new()), "steps": [{"shop": [7.0]}]})
    assert "[7.0]" in repr(request)

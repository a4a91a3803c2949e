"""The results that a submit stores with its COMMIT (core/tables/results.py)."""

from collections.abc import Mapping
from typing import Final

import msgpack

from raftcoord import limits
from raftcoord.errors import LocalProtocolError
from raftcoord.rpc import frames
from raftcoord.types import Payload

TOO_LARGE_CODE: Final = "results-too-large"


def pack_results(results: Mapping[str, Payload]) -> bytes:
    """Return the stored form of valid results. Raises LocalProtocolError if they are too large."""
    packed: bytes = frames.get_packer()(results)
    if len(packed) > limits.STORED_RESULTS_BYTES_MAX:
        raise LocalProtocolError(
            f"the results have at least {len(packed)} bytes, but at most {limits.STORED_RESULTS_BYTES_MAX} can be "
            "stored; return a reference to the content instead"
        )
    return packed


def unpack_results(packed: bytes) -> dict[str, Payload]:
    results: dict[str, Payload] = msgpack.unpackb(packed)
    return results

"""The results that a submit stores with its COMMIT (core/tables/results.py)."""

from collections.abc import Mapping

import msgpack

from raftcoord import limits
from raftcoord.api.payloads import ResultTooLarge
from raftcoord.rpc import frames
from raftcoord.types import Payload


def pack_results(results: Mapping[str, Payload]) -> bytes:
    """Return the stored form of valid results. Raises ResultTooLarge."""
    packed: bytes = frames.get_packer()(results)
    if len(packed) > limits.STORED_RESULTS_BYTES_MAX:
        raise ResultTooLarge(
            f"the results have at least {len(packed)} bytes, but at most {limits.STORED_RESULTS_BYTES_MAX} can be "
            "stored; return a reference to the content instead"
        )
    return packed


def unpack_results(packed: bytes) -> dict[str, Payload]:
    results: dict[str, Payload] = msgpack.unpackb(packed)
    return results

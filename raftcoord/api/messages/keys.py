"""The requests that bind a submit's key to its time, and that look it up. core/tables/key_times.py has the rules."""

import re
from collections.abc import Mapping
from typing import Annotated, Any, Final, NamedTuple

from raftcoord import limits
from raftcoord.api import fields
from raftcoord.api.answers import Codec, NodeStatus, UnreadableAnswer, is_time_ms
from raftcoord.api.payloads import validate_text
from raftcoord.errors import LocalProtocolError

_DIGEST_PATTERN: Final = re.compile("[0-9a-f]{32}")
_GAP_EVENTS: Final = {
    "upgrade": "the cluster was upgraded",
    "recovery": "the ledger was recovered or restored",
    "lowered-horizon": "the horizon was lowered",
}


def _validate_digest(value: object) -> str:
    if type(value) is str and _DIGEST_PATTERN.fullmatch(value):
        return value
    raise LocalProtocolError(f"the digest of a key must be 32 hex digits, got {value!r:.60}")


def _validate_key(value: object) -> str:
    if type(value) is str and value:
        return validate_text(value, "the key")
    raise LocalProtocolError(f"key must be a non-empty string, got {value!r:.60}")


_Digest = Annotated[
    str, fields.make_field(_validate_digest, {"type": "string", "pattern": f"^{_DIGEST_PATTERN.pattern}$"})
]
_Why = Annotated[str, fields.REASON]


class BindKeyRequest(NamedTuple):
    """Get the time of a submit's key. A new key is bound to ``created_ms``, or else to the present.

    ``digest`` is the first half of the key's SHA-256. A submit over HTTP does this by itself.
    """

    digest: _Digest
    timeout_ms: Annotated[int, fields.TIMEOUT_MS]
    created_ms: Annotated[int | None, fields.optional(fields.TIME_MS)] = None


class FindKeyRequest(NamedTuple):
    """Get the time of a submit's key, and the txid of its latest attempt. Changes nothing."""

    key: Annotated[str, fields.make_field(_validate_key, {"type": "string", "minLength": 1})]


class CheckedKey(NamedTuple):
    """A key, the binding that it had during the check, and the time under which it has committed. 0 means none."""

    digest: _Digest
    was_ms: Annotated[int, fields.TIME_MS]
    committed_ms: Annotated[int, fields.TIME_MS]


class RebindKeysRequest(NamedTuple):
    """Bind unpaid keys to the present, so that they run again, and committed keys to the time of their commit.

    The response has each key's time in ``times_ms``.
    """

    keys: Annotated[tuple[CheckedKey, ...], fields.make_rows_field(CheckedKey, limits.KEYS_PER_COMMAND_MAX)]


class AllowKeysRequest(NamedTuple):
    """Accept unknown keys without a time again, after an event that may have left used keys without their time."""

    why: _Why = ""


class BoundKey(NamedTuple):
    """A key's state in the ledger.

    Attributes:
        created_ms: The time to which the key is bound, or None.
        is_supported: Whether the cluster's version has bindings.
        gap: The event after which bindings may be missing, or None.
        txid: For ``find_key``, the latest attempt that is decided, or else the first attempt, in hex.
        is_new: For ``bind_key``, whether this request has bound the key.
    """

    created_ms: int | None
    is_supported: bool
    gap: str | None = None
    txid: str | None = None
    is_new: bool = False


def describe_gap(cause: str) -> str:
    """Return the event that has begun a key gap, as a clause."""
    return _GAP_EVENTS.get(cause, cause)


def describe_refused_keys(answering: Mapping[str, NodeStatus]) -> str:
    """Return a notice if the nodes refuse unknown keys without a time, or else ""."""
    latest = max(answering.values(), key=lambda status: status["applied_index"], default=None)
    cause = "" if latest is None else latest["key_gap"]
    return f"new submit keys without created_ms are refused, because {describe_gap(cause)}" if cause else ""


def _read_bound_key(result: Any) -> BoundKey:
    match result:
        case [created_ms, bool(is_supported), str() | None as gap, str() | None as txid, *more]:
            if created_ms is None or is_time_ms(created_ms):
                return BoundKey(created_ms, is_supported, gap, txid, more[:1] == [True])
    raise UnreadableAnswer(result)


BOUND_KEY: Final[Codec[BoundKey]] = Codec(_read_bound_key, tuple)

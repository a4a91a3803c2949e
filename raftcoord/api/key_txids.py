"""Derives a txid from an application key, such as a message id.

A txid contains a timestamp, which determines when the ledger may forget the transaction. A key therefore needs a time.
The application can pass one, and the ledger binds the key to its first time (core/tables/key_times.py).

- The same key and time give the same txid in every process, so the transaction runs at most once.
- If the time is older than the retention period, the nodes reject the txid or return FORGOTTEN, because they cannot
  tell whether it has run.
- If the time is too far ahead of the nodes' clocks, the nodes reject the txid and run nothing.

An abort is permanent too. A retry needs a new txid, and may start only after the previous one is recorded as ABORTED.
client/transport/attempts.py does that.

``txid_for`` must never change, because a repeat finds the earlier attempts with it.
"""

import re
from datetime import datetime
from hashlib import sha256
from typing import Final, NamedTuple

from raftcoord.errors import LocalProtocolError
from raftcoord.types import TxId

_TIMESTAMP_MS_MIN: Final = 100_000_000_000
"""The earliest accepted ``created_ms`` (March 1973). A smaller value is probably in seconds."""
_TIMESTAMP_MS_MAX: Final = (1 << 48) - 1


def txid_for(key: str, created_ms: int, attempt: int = 0) -> TxId:
    """Return the txid of one attempt of a key.

    ``submit`` derives its txids in this way if you pass it ``key``. Prefer that to your own retries, because it also
    refuses another time for the key, and waits until the participants have released the previous attempt.

    Args:
        key: A string that identifies the work uniquely within the cluster.
        created_ms: The stored creation time of the key, in Unix milliseconds. Do not pass the current time: a retry
            would get a different txid, and the work would run twice.
        attempt: The attempt number, starting at 0.

    Example:
        txid = txid_for(f"pay {payment.id}", created_ms=payment.requested_ms)
        outcome = client.submit({"payments": {"cents": 300}}, txid=txid)
    """
    check_key(key)
    if not isinstance(created_ms, int) or not _TIMESTAMP_MS_MIN <= created_ms <= _TIMESTAMP_MS_MAX:
        raise LocalProtocolError(
            f"created_ms must be an integer, the key's creation time in Unix milliseconds, got {created_ms!r:.60}"
            f"{_suggest_conversion(created_ms)}"
        )
    if type(attempt) is not int or attempt < 0:
        raise LocalProtocolError(f"attempt must be a non-negative integer, got {attempt!r:.60}")
    return TxId.new(int(created_ms), _hash_attempt(key, attempt))


def compute_txid_tail(key: str, attempt: int) -> bytes:
    """Return the ten bytes that follow the time in the txid of an attempt."""
    return TxId.new(0, _hash_attempt(key, attempt))[6:]


def _hash_attempt(key: str, attempt: int) -> bytes:
    return sha256(f"{attempt} {key}".encode("utf-8", "surrogatepass")).digest()[:10]


def compute_key_digest(key: str) -> bytes:
    """Return the name under which the ledger stores the key's time. It must never change."""
    return sha256(key.encode("utf-8", "surrogatepass")).digest()[:16]


def unquote_key(header: str) -> str:
    """Return the key in the value of an HTTP header. The IETF draft requires quotes, but most clients omit them."""
    quoted = re.fullmatch(r'"((?:[^"\\]|\\["\\])*)"', header.strip())
    return re.sub(r"\\(.)", r"\1", quoted[1]) if quoted else header.strip()


def check_key(key: object) -> None:
    """Raise LocalProtocolError unless ``key`` is a valid key."""
    if type(key) is not str or not key:
        raise LocalProtocolError(f"key must be a non-empty string that identifies the work, got {key!r:.60}")


def _suggest_conversion(value: object) -> str:
    """Return the advice to append to the error for a time in another unit or type, or ""."""
    if isinstance(value, datetime):
        if value.utcoffset() is None:  # timestamp() would depend on each machine's time zone
            return ". Set the datetime's time zone, and then pass int(value.timestamp() * 1000)"
        return ". For a datetime, pass int(value.timestamp() * 1000)"
    if isinstance(value, int | float):
        if _TIMESTAMP_MS_MIN // 1000 <= value < _TIMESTAMP_MS_MIN:
            return ". If this is in seconds, pass int(value * 1000)"
        for unit, per_ms in (("microseconds", 1000), ("nanoseconds", 1_000_000)):
            if _TIMESTAMP_MS_MAX < value <= _TIMESTAMP_MS_MAX * per_ms:
                return f". If this is in {unit}, pass int(value) // {per_ms}"
    return ""


class SubmitKey(NamedTuple):
    """An idempotency key and its time, from which the txids of its attempts are derived."""

    key: str
    created_ms: int

    @classmethod
    def validate(cls, key: str, created_ms: int) -> SubmitKey:
        """Return the caller's key. Raises LocalProtocolError if a part is invalid."""
        txid_for(key, created_ms)
        return cls(key, int(created_ms))

    def txid(self, attempt: int) -> TxId:
        """Return the txid of an attempt. The first has the number 0."""
        return txid_for(self.key, self.created_ms, attempt)

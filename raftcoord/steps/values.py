"""Arguments and results as text for the database. They come back with their types, and without pickle."""

from __future__ import annotations

from functools import partial
from hashlib import sha256
from typing import Any

import msgpack

from raftcoord.api.object_snapshots import Snapshots, restored
from raftcoord.errors import LocalProtocolError
from raftcoord.types import Payload


def dump(value: object, what: str, bytes_max: int) -> str:
    """``value`` as hex digits. Raises LocalProtocolError, which names ``what``, if it cannot be stored."""
    try:
        packed = bytes(msgpack.packb(Snapshots(is_payload=False, purpose="").of(value)))
    except (LocalProtocolError, RecursionError, ValueError) as error:
        raise LocalProtocolError(f"{what}: {error}") from None
    if len(packed) > bytes_max:
        raise LocalProtocolError(
            f"{what}: {len(packed)} bytes, but at most {bytes_max} can be stored; use an id instead"
        )
    return packed.hex()


def load(text: str) -> Any:
    """The value that ``dump`` stored. Raises DoesNotFit if one of its classes is missing or has changed."""
    return restored(_unpacked(text), None)


def digest(text: str) -> str:
    """A hash of a stored value that does not depend on the order of dictionaries and sets."""
    return sha256(msgpack.packb(_ordered(_unpacked(text)))).hexdigest()


def fingerprints(value: object) -> tuple[str, ...]:
    """The digest to store for ``value``, then that of release 0.3.0 if it differs. Raises LocalProtocolError."""
    return (digest(dump(value, "the fingerprint", 1 << 30)),)


def copy_of(value: object, stored: str) -> Any:
    """A new copy of ``value``, which ``dump`` has turned into ``stored``."""
    return load(stored)


def importable_name(function: object) -> str:
    """The text "module.qualname", which is the same in every process."""
    while isinstance(function, partial):
        function = function.func
    named: Any = function if hasattr(function, "__qualname__") else type(function)
    return f"{named.__module__}.{named.__qualname__}"


def _unpacked(text: str) -> Payload:
    return msgpack.unpackb(bytes.fromhex(text))


def _ordered(snapshot: Any) -> Any:
    match snapshot:
        case ["dict", *pairs]:
            return ["dict", *sorted(([_ordered(key), _ordered(value)] for key, value in pairs), key=msgpack.packb)]
        case ["set" | "frozenset" as tag, *items]:
            return [tag, *sorted(map(_ordered, items), key=msgpack.packb)]
        case list():
            return [_ordered(each) for each in snapshot]
        case dict():
            return {name: _ordered(snapshot[name]) for name in sorted(snapshot)}
    return snapshot

"""Serializes arguments and results for the database, preserving their types without pickle."""

from contextlib import suppress
from functools import partial
from hashlib import sha256
from typing import Any, Final

import msgpack

from raftcoord.errors import LocalProtocolError
from raftcoord.steps.functions.captures import unwrap_callable
from raftcoord.types import Payload
from raftcoord.values import modules
from raftcoord.values.plain import EXACT_LEAVES
from raftcoord.values.removed_fields import check_removed
from raftcoord.values.typed import DetailLevel, DoesNotFit, Restorer, SnapshotEncoder, TooLarge

_FINGERPRINT_BYTES_MAX: Final = 1 << 30
"""The size limit for fingerprints. It is generous because only their hash is stored."""


def dump(value: object, what: str, bytes_max: int) -> str:
    """Serialize ``value`` as hex. If it cannot be stored, raise a LocalProtocolError that names ``what``."""
    with suppress(TooLarge):  # it may fit without the lists of its fields
        return _pack(value, what, bytes_max, DetailLevel.TYPES, describes_fields=True)[0].hex()
    return _pack(value, what, bytes_max, DetailLevel.TYPES)[0].hex()


def load(text: str, *, near: str = "", is_for_job: bool = False) -> Any:
    """Deserialize the result of ``dump``. Raises DoesNotFit if a class is missing or has changed.

    The module ``near`` is searched first for classes that have moved. With ``is_for_job``, DoesNotFit is also raised if
    a class lacks the field for a stored value.
    """
    restorer = Restorer(near, on_removed=check_removed) if is_for_job else Restorer(near)
    try:
        return restorer.restore(_unpack(text), None)
    except DoesNotFit:
        raise
    except Exception as error:  # its message can contain the stored value
        raise DoesNotFit(
            f"restoring a stored value raised {type(error).__name__}; use the version of your application that stored "
            "the value"
        ) from error


def fingerprints(value: object) -> tuple[str, ...]:
    """Return the digests that identify ``value``.

    The first digest covers all of the value's data. If its ``DetailLevel.BASIC`` form has another digest, that one
    comes second. Raises LocalProtocolError if the value cannot be serialized.
    """
    pack = partial(_pack, value, "the fingerprint", _FINGERPRINT_BYTES_MAX)
    packed, has_more_data = pack(DetailLevel.DATA)
    return (_digest(packed), _digest(pack(DetailLevel.BASIC)[0])) if has_more_data else (_digest(packed),)


def typed_digest(value: object) -> str:
    """Return a hash of both the data and the types in ``value``.

    Only types that can be stored affect the hash. Raises LocalProtocolError if the value cannot be serialized.
    """
    return _digest(_pack(value, "the arguments", _FINGERPRINT_BYTES_MAX, DetailLevel.TYPES)[0])


def copy_value(value: object, stored: str) -> Any:
    """Return a copy of ``value`` that preserves even the types that cannot be stored.

    If copying fails, deserialize ``stored``, which is the result of ``dump`` for the same value.
    """
    if type(value) in EXACT_LEAVES:  # it is immutable
        return value
    try:
        return Restorer().restore(SnapshotEncoder(is_payload=False, detail=DetailLevel.COPY).encode(value), None)
    except Exception:  # a subclass can hold items that it hides from ``dump``
        return load(stored)


def importable_name(function: object) -> str:
    """Return the function's "module.qualname", which is the same in every process."""
    named = unwrap_callable(function)
    return f"{modules.get_import_name(str(getattr(named, '__module__', '')))}.{named.__qualname__}"


def _pack(
    value: object, what: str, bytes_max: int, detail: DetailLevel, *, describes_fields: bool = False
) -> tuple[bytes, bool]:
    """Serialize ``value``, and return (bytes, has_more_data).

    ``has_more_data`` is true if the bytes include data that ``DetailLevel.BASIC`` omits.
    """
    snapshots = SnapshotEncoder(
        is_payload=False, purpose="", bytes_max=bytes_max, detail=detail, describes_fields=describes_fields
    )
    try:
        packed = bytes(msgpack.packb(snapshots.encode(value)))
    except TooLarge as error:
        raise TooLarge(f"{what}: {error}") from None
    except (LocalProtocolError, RecursionError, ValueError) as error:
        raise LocalProtocolError(f"{what}: {error}") from None
    if len(packed) > bytes_max:
        raise TooLarge(
            f"{what}: the size is {len(packed)} bytes, but at most {bytes_max} bytes can be stored; use an id instead "
            "of the value"
        )
    return packed, snapshots.has_more_data


def _digest(packed: bytes) -> str:
    return sha256(msgpack.packb(_canonicalize(msgpack.unpackb(packed)))).hexdigest()


def _unpack(text: str) -> Payload:
    return msgpack.unpackb(bytes.fromhex(text))


def _canonicalize(snapshot: Any) -> Any:
    match snapshot:
        case ["dict", *pairs]:
            return [
                "dict",
                *sorted(([_canonicalize(key), _canonicalize(value)] for key, value in pairs), key=msgpack.packb),
            ]
        case ["set" | "frozenset" as tag, *items]:
            return [tag, *sorted(map(_canonicalize, items), key=msgpack.packb)]
        case list():
            return [_canonicalize(each) for each in snapshot]
        case dict():
            return {name: _canonicalize(snapshot[name]) for name in sorted(snapshot)}
    return snapshot

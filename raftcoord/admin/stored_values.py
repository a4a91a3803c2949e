"""Stored arguments and results as JSON values. No class is imported or instantiated; see api/object_snapshots.py."""

from __future__ import annotations

import json
import math
from datetime import timedelta
from typing import Any

import msgpack


def as_json(stored: str) -> Any:
    """Decode a stored value to JSON types.

    An object becomes a dict of its public attributes. Bytes become hex digits, and other types become text.
    """
    try:
        return _plain(msgpack.unpackb(bytes.fromhex(stored)))
    except (ValueError, TypeError, AttributeError, OverflowError, RecursionError):
        return {"unreadable": stored}


def _plain(snapshot: Any) -> Any:
    match snapshot:
        case ["list" | "tuple" | "set" | "frozenset", *items]:
            return [_plain(each) for each in items]
        case ["dict", *pairs]:
            return {_key(_plain(key)): _plain(each) for key, each in pairs}
        case ["instance", _, attributes, _, _, extra]:
            return _plain(attributes | extra)
        case ["subclass", [_, content, state, _]]:
            return {"value": _plain(content), "attributes": _plain(state)} if state else _plain(content)
        case ["timedelta", *numbers]:
            return str(timedelta(*numbers))
        case ["instance" | "enum", _, value, *_] | ["zoned_time", [value, *_]] | [_, value, *_]:
            return _plain(value)
        case dict():
            return {name: _plain(each) for name, each in snapshot.items() if not name.startswith("_")}
        case bytes():
            return snapshot.hex()
        case float() if not math.isfinite(snapshot):
            return str(snapshot)
    return snapshot


def _key(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)

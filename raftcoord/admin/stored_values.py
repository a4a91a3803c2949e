"""Stored arguments and results as JSON values. No class is imported or instantiated; see values/typed.py."""

import json
import math
from datetime import timedelta
from typing import Any

import msgpack


def as_json(stored: str) -> Any:
    """Decode a job's stored arguments or result to JSON types. Returns {"unreadable": stored} on failure.

    An object becomes a dict of its public attributes. Bytes become hex digits, and other types become text.
    """
    try:
        return _to_json_value(msgpack.unpackb(bytes.fromhex(stored)))
    except ValueError, TypeError, AttributeError, OverflowError, RecursionError:
        return {"unreadable": stored}


def plain_as_json(value: Any) -> Any:
    """Convert a payload or a participant's result to JSON types. Bytes become hex digits, and NaN becomes text."""
    match value:
        case dict():
            return {_to_json_key(plain_as_json(key)): plain_as_json(each) for key, each in value.items()}
        case list():
            return [plain_as_json(each) for each in value]
        case bytes():
            return value.hex()
        case float() if not math.isfinite(value):
            return str(value)
        case None | str() | int() | float():
            return value
    return str(value)


def _to_json_value(snapshot: Any) -> Any:
    match snapshot:
        case ["list" | "tuple" | "set" | "frozenset", *items]:
            return [_to_json_value(each) for each in items]
        case ["dict", *pairs]:
            return {_to_json_key(_to_json_value(key)): _to_json_value(each) for key, each in pairs}
        case ["instance", _, attributes, _, _, extra]:
            return _to_json_value(attributes | extra)
        case ["subclass", [_, content, state, _]]:
            return (
                {"value": _to_json_value(content), "attributes": _to_json_value(state)}
                if state
                else _to_json_value(content)
            )
        case ["timedelta", *numbers]:
            return str(timedelta(*numbers))
        case ["instance" | "enum", _, value, *_] | ["zoned_time", [value, *_]] | [_, value, *_]:
            return _to_json_value(value)
        case dict():
            return {name: _to_json_value(each) for name, each in snapshot.items() if not name.startswith("_")}
        case bytes():
            return snapshot.hex()
        case float() if not math.isfinite(snapshot):
            return str(snapshot)
    return snapshot


def _to_json_key(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value)

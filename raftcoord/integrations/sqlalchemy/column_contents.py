"""Detects the column values, such as JSON, that a view has changed in place.

SQLAlchemy does not detect such a change until the view calls ``flag_modified``, which it may do after a lock. Comparing
the value with the row would not help, because another request may have changed the row.

A ``state`` is an object's ``InstanceState``.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

import msgpack

_IMMUTABLE_TYPES: Final = frozenset({type(None), bool, int, float, str, bytes})
"""The most common types. They are skipped first, because every object that a view loads is recorded."""


class ColumnContents:
    """Hashes of the changeable column values, as they were read from the database."""

    def __init__(self) -> None:
        self._hashes = WeakKeyDictionary[Any, dict[str, int]]()

    def record(self, state: Any, names: Collection[str]) -> None:
        """Record that the attributes ``names`` have just been read."""
        if hashes := _hash_changeable_values(state, names):
            self._hashes.setdefault(state, {}).update(hashes)

    def list_unchanged(self, state: Any) -> list[str]:
        """Return the names of the loaded columns that a refresh can overwrite without losing a change."""
        recorded = self._hashes.get(state, {})
        names = [name for name in state.dict if name in state.mapper.column_attrs]
        current = _hash_changeable_values(state, names)
        return [name for name in names if name not in current or current[name] == recorded.get(name)]


def _hash_changeable_values(state: Any, names: Collection[str]) -> dict[str, int]:
    columns = state.mapper.column_attrs
    return {
        name: _hash_content(value)
        for name, value in state.dict.items()
        if type(value) not in _IMMUTABLE_TYPES and name in names and name in columns and _is_changeable(value)
    }


def _is_changeable(value: Any) -> bool:
    """Return whether a value can change in place. An immutable value has a hash that depends on its content."""
    try:
        return value is not None and hash(value) == object.__hash__(value)
    except (TypeError, ValueError):
        return True


def _hash_content(value: Any) -> int:
    with suppress(TypeError, ValueError, OverflowError, RecursionError):
        return hash(msgpack.packb(value))  # for plain data, this is several times as fast as json
    try:
        return hash(json.dumps(value, default=_describe))
    except (TypeError, ValueError, RecursionError):  # a cycle, or a key that JSON does not allow
        return hash(repr(value))


def _describe(value: Any) -> object:
    """Return an array's bytes, or another value's repr and attributes. A repr alone may omit a part of the value."""
    with suppress(TypeError, ValueError):
        return memoryview(value).hex()
    return repr(value), object.__getstate__(value) if _is_changeable(value) else None

"""Detects the column values, such as JSON, that a view has changed in place.

SQLAlchemy does not detect such a change until the view calls ``flag_modified``, which it may do after a lock. Comparing
the value with the row would not help, because another request may have changed the row.

A ``state`` is an object's ``InstanceState``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, Final
from uuid import UUID
from weakref import ProxyTypes, WeakKeyDictionary

import msgpack

from raftcoord.integrations.sqlalchemy.weak_objects import is_cached_property

_IMMUTABLE_TYPES: Final = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, UUID, date, datetime, time, timedelta}
)
"""The most common types. They are skipped first, because every object that a view loads is recorded."""

_COPY_PROTOCOL: Final = 4
"""The argument with which the module ``copy`` calls ``__reduce_ex__``."""


@dataclass(slots=True)
class _Reading:
    """A column's value when it was read from the database."""

    content_hash: int | None
    """None after the view has written the column, because the row then has other content."""
    value: object
    """The value itself if it seems immutable. Other values are not kept, because they may refer to their owner."""


class ColumnContents:
    """Hashes of the changeable column values, as they were read from the database."""

    def __init__(self) -> None:
        self._readings = WeakKeyDictionary[Any, dict[str, _Reading]]()

    def record(self, state: Any, names: Collection[str]) -> None:
        """Record that the attributes ``names`` have just been read."""
        columns = state.mapper.column_attrs
        for name, value in state.dict.items():
            if not is_constant(value) and name in columns and name in names:
                reading = _Reading(_hash_content(value), value if _seems_immutable(value) else None)
                self._readings.setdefault(state, {})[name] = reading

    def record_flush(self, state: Any) -> None:
        """Record that an object's changes are written. Call this before SQLAlchemy resets their history."""
        for name, reading in self._readings.get(state, {}).items():
            if name in state.committed_state and state.attrs[name].history.has_changes():
                reading.content_hash = None

    def list_unchanged(self, state: Any) -> list[str]:
        """Return the names of the loaded columns that a refresh can overwrite without losing a change."""
        readings = self._readings.get(state, {})
        return [
            name
            for name, value in state.dict.items()
            if name in state.mapper.column_attrs and _is_unchanged(value, readings.get(name))
        ]


def have_same_content(first: Any, second: Any) -> bool:
    """Return whether two values are copies of each other. Their ``==`` may be undefined, or compare only an id."""
    if type(first) is not type(second):
        return False
    return _hash_content(first, omits_caches=False) == _hash_content(second, omits_caches=False)


def _is_unchanged(value: Any, reading: _Reading | None) -> bool:
    if is_constant(value):
        return True
    if _seems_immutable(value) and (reading is None or reading.value is not value):
        return True  # it comes from an assignment or a separate query, so there is nothing to compare it with
    return reading is not None and reading.content_hash == _hash_content(value)


def is_constant(value: Any) -> bool:
    """Return whether a value's type is known to allow no change in place."""
    return type(value) in _IMMUTABLE_TYPES or isinstance(value, Enum)


def _seems_immutable(value: Any) -> bool:
    """Return whether a value's hash depends on its content. A tuple has such a hash even if its members can change."""
    try:
        return hash(value) != object.__hash__(value)
    except (TypeError, ValueError):
        return False


def _hash_content(value: Any, *, omits_caches: bool = True) -> int:
    try:
        return hash(msgpack.packb(value, default=partial(_describe, {}, omits_caches), unicode_errors="surrogatepass"))
    except (TypeError, ValueError, RuntimeError):  # for example a list that contains itself
        return hash(repr(value))


def _describe(seen: dict[int, tuple[int, Any]], omits_caches: bool, value: Any) -> object:
    """Return the parts from which ``copy`` would rebuild a value. Its repr may omit some of them.

    ``seen`` has the position of each object that is already described, and the object, so that its id is not reused.
    """
    if type(value) in _IMMUTABLE_TYPES:
        return repr(value)
    if type(value) in ProxyTypes:  # a value does not own the target of a weak reference
        return None
    if isinstance(value, (type, FunctionType)):
        return id(value)
    if id(value) in seen:
        position, _ = seen[id(value)]
        return position
    seen[id(value)] = len(seen), value
    if omits_caches and _seems_immutable(value) and hasattr(value, "__dict__"):
        return hash(value), _read_public_fields(value)
    try:
        return [list(part) if isinstance(part, Iterator) else part for part in value.__reduce_ex__(_COPY_PROTOCOL)]
    except Exception:  # it cannot be copied, like a file
        return repr(value)


def _read_public_fields(value: Any) -> dict[str, Any]:
    """Return a value's attributes, except for those that may be caches. Merely reading the value can fill a cache."""
    kind: type = type(value)
    return {name: part for name, part in vars(value).items() if not _may_be_cache(kind, name)}


@lru_cache(maxsize=1024)
def _may_be_cache(kind: type, name: str) -> bool:
    return name.startswith("_") or is_cached_property(kind, name)

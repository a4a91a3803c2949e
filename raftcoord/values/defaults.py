"""Finds the fields of an instance that have an empty default, such as 0, None or []."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftcoord.values.plain import is_model, is_struct

_EMPTY_FACTORIES: Final = (dict, frozenset, list, set, tuple)
"""Other factories are not called, because they can have effects, or return another value each time."""

_constants: Final = WeakKeyDictionary[type, dict[str, Any]]()


def find_fields_with_default(instance: object) -> list[str]:
    """Return the fields of a dataclass, model, Struct or named tuple that still have their empty defaults."""
    kind = type(instance)
    if kind not in _constants:
        _constants[kind] = {
            name: factory() if factory in _EMPTY_FACTORIES else default
            for name, default, factory in _list_declarations(kind)
        }
    return [name for name, default in _constants[kind].items() if _has_empty_value(instance, name, default)]


def _list_declarations(kind: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yield each field's name, default and factory. A missing default is a marker that equals no value."""
    if is_model(kind):
        yield from ((name, each.default, each.default_factory) for name, each in kind.model_fields.items())
    elif is_struct(kind):
        # msgspec.structs.fields would fail for an annotation that cannot be resolved.
        for name, default in zip(reversed(kind.__struct_fields__), reversed(kind.__struct_defaults__), strict=False):
            yield name, default, getattr(default, "factory", None)
    elif dataclasses.is_dataclass(kind):
        for field in dataclasses.fields(kind):
            # The default of a pydantic dataclass can be a Field, which holds the real one.
            declared: Any = field.default if hasattr(field.default, "default_factory") else field
            yield field.name, declared.default, declared.default_factory
    else:
        yield from ((name, default, None) for name, default in kind._field_defaults.items())


def _has_empty_value(instance: object, name: str, expected: object) -> bool:
    with suppress(Exception):  # the field may be unset, and comparing arrays fails
        value = getattr(instance, name)
        return type(value) is type(expected) and not value and bool(value == expected)
    return False

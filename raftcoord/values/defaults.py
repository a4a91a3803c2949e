"""Finds the fields of an instance that have an empty default, such as 0, None or []."""

import dataclasses
from collections.abc import Iterator
from typing import Any, Final
from weakref import WeakKeyDictionary

from raftcoord.values.plain import is_model, is_struct

_EMPTY_FACTORIES: Final = (dict, frozenset, list, set, tuple)
"""Other factories are not called, because they can have effects, or return another value each time."""

_constants: Final = WeakKeyDictionary[type, dict[str, Any]]()


def find_fields_with_default(instance: object) -> list[str]:
    """Return the fields of a dataclass, model, Struct or named tuple that still have their empty defaults."""
    defaults = get_empty_defaults(type(instance))
    return [name for name, default in defaults.items() if _has_empty_value(instance, name, default)]


def get_empty_defaults(kind: type) -> dict[str, Any]:
    """Return the defaults of the fields of ``kind``, except those that cannot be empty."""
    if (known := _constants.get(kind)) is None:
        declared = {
            name: factory() if factory in _EMPTY_FACTORIES else default
            for name, default, factory in _list_declarations(kind)
        }
        known = _constants[kind] = {name: each for name, each in declared.items() if _can_be_false(type(each))}
    return known


def _can_be_false(kind: type) -> bool:
    return hasattr(kind, "__bool__") or hasattr(kind, "__len__")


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
    try:
        value = getattr(instance, name)
        return type(value) is type(expected) and not value and bool(value == expected)
    except Exception:  # the field may be unset, and comparing arrays fails
        return False

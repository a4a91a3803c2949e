"""Inspects each class with fields once, so that its instances are encoded and restored without inspecting it again."""

import dataclasses
from collections.abc import Iterator
from enum import Enum
from functools import cached_property
from typing import Any, Final

from raftcoord.values.plain import cache_by_class, is_model, is_struct

_EMPTY_FACTORIES: Final = (dict, frozenset, list, set, tuple)
"""Other factories are not called, because they can have effects, or return another value each time."""


class Layout:
    """The fields of a dataclass, pydantic model, Struct or named tuple."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self.is_model = is_model(kind)
        self.is_struct = is_struct(kind)
        self.is_named_tuple = _is_named_tuple(kind)
        if self.is_model:
            names = kind.model_fields
        elif dataclasses.is_dataclass(kind):
            names = [field.name for field in dataclasses.fields(kind)]
        else:
            names = kind.__struct_fields__ if self.is_struct else kind._fields
        self.fields = dict.fromkeys(names).keys()
        """The field names, as an ordered set."""

    @cached_property
    def empty_defaults(self) -> dict[str, Any]:
        """The defaults of the fields, except those that cannot be empty."""
        declared = {
            name: factory() if factory in _EMPTY_FACTORIES else default
            for name, default, factory in _list_declarations(self._kind)
        }
        return {name: each for name, each in declared.items() if _can_be_false(type(each))}

    def find_fields_with_default(self, instance: object) -> list[str]:
        """Return the fields of ``instance`` that still have an empty default, such as 0, None or []."""
        return [name for name, default in self.empty_defaults.items() if _has_empty_value(instance, name, default)]


get_layout: Final = cache_by_class(Layout)


@cache_by_class
def has_fields(kind: type) -> bool:
    """Return whether ``kind`` is a dataclass, pydantic model, Struct, named tuple or enum."""
    is_record = dataclasses.is_dataclass(kind) or is_model(kind) or is_struct(kind) or _is_named_tuple(kind)
    return is_record or issubclass(kind, Enum)


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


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

"""Gives the sets in a model the same order in every process.

A set is sent as a list, so its order is part of the digest that identifies a repeated request. That order follows the
members' hashes, and some hashes differ between processes. Only sets with such members are sorted. The others must keep
their order, because the ledger may have digests that were computed in that order.
"""

import copy
import dataclasses
import os
import sys
from collections import deque
from collections.abc import Callable
from datetime import date, datetime, time
from enum import Enum
from ipaddress import IPv4Address
from pathlib import PurePath
from types import FunctionType
from typing import Any, Final

_IS_SEED_RANDOM: Final = bool(sys.flags.ignore_environment) or os.environ.get("PYTHONHASHSEED", "") in ("", "random")
_SEEDED_HASHES: Final = {kind.__hash__ for kind in (str, bytes, date, datetime, time, Enum, PurePath, IPv4Address)}


def sort_sets(value: Any, dump: Callable[[Any], Any]) -> Any:
    """Return ``value`` with a sorted list for each set whose order varies. The caller's objects are not modified.

    ``dump`` serializes a member. Members are sorted by that form, because they may not be comparable.
    """
    if value is None or isinstance(value, str | int | float):
        return value
    if isinstance(value, Enum):
        content = sort_sets(value.value, dump)
        return value if content is value.value else content
    if isinstance(value, dict):
        items = {key: sort_sets(each, dump) for key, each in value.items()}
        return value if all(items[key] is each for key, each in value.items()) else items
    if isinstance(value, list | tuple | deque | set | frozenset):
        members = [sort_sets(each, dump) for each in value]
        is_unordered = type(value).__iter__ in (set.__iter__, frozenset.__iter__)  # a subclass can define an order
        if is_unordered and any(map(_hash_varies, value)):
            return sorted(members, key=lambda each: ascii(dump(each)))
        return value if all(new is old for new, old in zip(members, value, strict=True)) else members
    return _sort_fields(value, dump)


def _sort_fields(value: Any, dump: Callable[[Any], Any]) -> Any:
    result = value
    for name in _list_sent_fields(value):
        field = getattr(value, name, None)
        ordered = sort_sets(field, dump)
        if ordered is field:
            continue
        if result is value:
            result = copy.copy(value)  # a constructor would run the application's validation again
        if hasattr(value, "__struct_fields__"):
            result = _set_struct_field(result, name, ordered)
        else:
            object.__setattr__(result, name, ordered)
    return result


def _set_struct_field(struct: Any, name: str, value: Any) -> Any:
    """Return ``struct``, or a copy of it, with the new value. It may be frozen."""
    from msgspec import structs

    if not hasattr(structs, "force_setattr"):  # before 0.18.5, whose replace does not call __post_init__
        return structs.replace(struct, **{name: value})
    structs.force_setattr(struct, name, value)
    return struct


def _list_sent_fields(value: Any) -> list[str]:
    """Return the field names of a dataclass, an attrs class or a Struct. Other values have none."""
    kind: Any = type(value)
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    if not hasattr(kind, "__struct_fields__"):
        return [field.name for field in getattr(kind, "__attrs_attrs__", ())]
    names = kind.__struct_fields__
    if not kind.__struct_config__.omit_defaults or kind.__struct_config__.array_like:
        return list(names)
    # msgspec recognizes a default by its identity, so it would send a sorted copy.
    defaults = dict(zip(reversed(names), reversed(kind.__struct_defaults__), strict=False))
    return [name for name in names if getattr(value, name, None) is not defaults.get(name)]


def _hash_varies(value: Any) -> bool:
    """Return whether the hash of ``value`` is known to differ between processes. Any other hash may be stable."""
    kind: Any = type(value)
    if value is None:
        return False
    if hash(value) == object.__hash__(value):  # the address, as for NaN
        return True
    if hash(value) == 0:  # an empty string has the hash 0
        return False
    if isinstance(value, datetime | time) and value.utcoffset() is not None:
        return False
    if isinstance(value, tuple | frozenset):
        return any(map(_hash_varies, value))
    if hasattr(kind, "__struct_fields__"):
        return not isinstance(kind.__hash__, FunctionType)  # msgspec's hash includes the address of the class
    if dataclasses.is_dataclass(kind):
        return _dataclass_hash_varies(value)
    is_from_attrs = isinstance(kind.__hash__, FunctionType) and kind.__hash__.__code__.co_filename.startswith("<attrs ")
    return _IS_SEED_RANDOM and (kind.__hash__ in _SEEDED_HASHES or is_from_attrs)  # attrs hashes the class's name


def _dataclass_hash_varies(value: Any) -> bool:
    fields = [each for each in dataclasses.fields(value) if (each.compare if each.hash is None else each.hash)]
    hashed = tuple(getattr(value, each.name, None) for each in fields)
    try:
        is_generated = hash(hashed) == hash(value)
    except TypeError:
        return False
    return is_generated and _hash_varies(hashed)

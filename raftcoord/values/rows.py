"""Encodes and restores *rows*: a long list of instances of one class, whose fields have only scalar values.

These functions give the same results as typed.py, but look at the class once instead of once per instance. Each
returns None if the items are anything else, such as instances of a class that has changed. typed.py then handles
the items one at a time, and raises any error.
"""

from collections.abc import Callable, Collection, Sequence
from itertools import chain, repeat
from operator import attrgetter, itemgetter
from typing import Any, Final

from raftcoord.types import Payload
from raftcoord.values.layouts import get_layout
from raftcoord.values.plain import EXACT_LEAVES

ROWS_MIN: Final = 8
"""For fewer items, the checks cost more than they save."""

_DESCRIBED_LENGTH: Final = 9
"""The length of an instance's snapshot that has its tag, its class name and all parts of ``InstanceState``."""
_get_tag: Final = itemgetter(0)
_get_class_name: Final = itemgetter(1)
_get_attributes: Final = itemgetter(2)
_get_listed: Final = itemgetter(4)
_get_extras: Final = itemgetter(5)


def encode_rows(items: Sequence[Any], first: list[Any]) -> tuple[list[Payload], int] | None:
    """Return the snapshots of ``items``, and the length of their text and binary values.

    ``first`` is the snapshot of another instance of their class. The results share its parts, and the items'
    attribute dicts, so they must be serialized at once.
    """
    tag, name, attributes, private, listed, extras, computed, unset, _ = first
    kind = type(items[0])
    layout = get_layout(kind)
    fields = tuple(layout.fields)
    if tuple(attributes) != fields or issubclass(kind, tuple):
        return None
    if layout.is_model and (unset or private or extras or _has_more_state(items)):
        return None
    rows = _read_attributes(items, fields)
    if rows is None:
        return None
    values = list(chain.from_iterable(map(dict.values, rows)))
    if not EXACT_LEAVES.issuperset(map(type, values)):
        return None
    if max([each.bit_length() for each in values if type(each) is int], default=0) >= 64:
        return None
    each_listed = _list_set_fields(items, listed) if layout.is_model else repeat(listed)
    each_defaults = map(layout.find_fields_with_default, items) if layout.empty_defaults else repeat([])
    snapshots: list[Payload] = [
        [tag, name, row, private, row_listed, extras, computed, unset, defaults]
        for row, row_listed, defaults in zip(rows, each_listed, each_defaults, strict=False)
    ]
    return snapshots, sum([len(each) for each in values if type(each) is str or type(each) is bytes])


def is_described_instance(snapshot: Payload) -> bool:
    return type(snapshot) is list and len(snapshot) == _DESCRIBED_LENGTH and snapshot[0] == "instance"


def _read_attributes(items: Sequence[Any], fields: tuple[str, ...]) -> list[dict[str, Any]] | None:
    """Return each item's attributes, or None unless those are exactly ``fields``, in that order."""
    if hasattr(items[0], "__dict__"):
        rows: list[Any] = list(map(vars, items))
        return rows if set(map(tuple, rows)) == {fields} else None
    rows = [{} for _ in items]
    try:
        for name in fields:
            for row, value in zip(rows, map(attrgetter(name), items), strict=True):
                row[name] = value
    except AttributeError:  # a field is unset
        return None
    return rows


def _list_set_fields(models: Sequence[Any], usual: list[str]) -> list[list[str]]:
    """Return the fields of each model that were set. Models share the list ``usual``, which saves time in the GC."""
    usual_set = set(usual)
    each_given = map(attrgetter("__pydantic_fields_set__"), models)
    return [usual if given == usual_set else sorted(given) for given in each_given]


def _has_more_state(models: Sequence[Any]) -> bool:
    return any(map(attrgetter("__pydantic_private__"), models)) or any(map(attrgetter("__pydantic_extra__"), models))


def find_class_name(snapshots: Sequence[Payload]) -> str | None:
    """Return the stored class name if all ``snapshots`` are instances of one class, without extra fields."""
    if set(map(type, snapshots)) != {list} or set(map(len, snapshots)) != {_DESCRIBED_LENGTH}:
        return None
    if set(map(_get_tag, snapshots)) != {"instance"} or any(map(_get_extras, snapshots)):
        return None
    name, *others = set(map(_get_class_name, snapshots))
    return None if others else name


def restore_rows(snapshots: Sequence[Payload], kind: Any, validate: Callable[[], Any] | None) -> list[Any] | None:
    """Return the instances of ``kind``. ``validate`` returns the same items from the revalidated payload."""
    layout = get_layout(kind)
    fields = tuple(layout.fields)
    rows = list(map(_get_attributes, snapshots))
    if set(map(tuple, rows)) != {fields} or issubclass(kind, tuple):
        return None
    if not EXACT_LEAVES.issuperset(map(type, chain.from_iterable(map(dict.values, rows)))):
        return None
    if layout.is_model:
        return None if kind.__private_attributes__ else _restore_models(snapshots, kind)
    if layout.is_struct and not hasattr(kind, "__post_init__"):
        return [kind(**row) for row in rows]
    put: Callable[[Any, str, Any], None]
    if layout.is_struct:
        import msgspec

        if validate is None:
            return None
        instances = list(validate())  # creating a Struct would run its __post_init__
        if len(instances) != len(rows) or set(map(type, instances)) != {kind} or hasattr(instances[0], "__dict__"):
            return None
        put = msgspec.structs.force_setattr
    else:
        instances = list(map(object.__new__, repeat(kind, len(rows))))
        put = object.__setattr__
    try:
        for instance, row in zip(instances, rows, strict=True):
            for name in fields:
                put(instance, name, row[name])
    except AttributeError:
        return None
    return instances


def _restore_models(snapshots: Collection[Payload], kind: Any) -> list[Any]:
    allows_extras = kind.model_config.get("extra") == "allow"
    models = []
    for snapshot in snapshots:
        model = object.__new__(kind)
        model.__setstate__(
            {
                "__dict__": _get_attributes(snapshot).copy(),
                "__pydantic_fields_set__": set(_get_listed(snapshot)),
                "__pydantic_extra__": {} if allows_extras else None,
                "__pydantic_private__": None,
            }
        )
        models.append(model)
    return models

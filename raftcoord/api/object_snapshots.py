"""Converts the application's objects to plain values from which they can be restored with their types.

A snapshot is a plain value, or a list whose first item names the type. An instance is restored from its attributes,
without ``__init__`` or validators, which could compute other values. Only dataclasses, models, Structs, enums and named
tuples are restored, and only from modules that are already imported: a row cannot make a program run other code.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from typing import Any, Final, NoReturn
from uuid import UUID
from zoneinfo import ZoneInfo

from raftcoord.api.plain import LEAVES, is_model, is_struct
from raftcoord.errors import LocalProtocolError
from raftcoord.types import Payload

_COLLECTIONS: Final[dict[str, type]] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_AS_TEXT: Final[dict[str, tuple[type, Callable[[str], Any]]]] = {
    "int": (int, int),
    "Decimal": (Decimal, Decimal),
    "UUID": (UUID, UUID),
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
}
_EXACT: Final = frozenset(
    {*LEAVES, *_COLLECTIONS.values(), *(kind for kind, _ in _AS_TEXT.values()), dict, datetime, timedelta}
)
_UNSTORED: Final = ["unstored"]
"""Stands for a value of any other type in a typed payload, such as a URL.

It is taken from the payload as it was sent.
"""

_Fallback = Callable[[], Any]
"""Returns the value at the same place in a payload that was validated again."""


class DoesNotFit(Exception):
    """A stored value does not fit the classes of the running program."""


# -- taking a snapshot


class Snapshots:
    """``is_payload``: what cannot be stored is left out. In a result it is stored as its base type, or is an error."""

    def __init__(self, *, is_payload: bool, purpose: str = " for the second phase") -> None:
        self._purpose = purpose
        self._is_payload = is_payload
        self._enclosing: set[int] = set()

    def of(self, value: Any) -> Payload:
        if id(value) in self._enclosing:  # such as a reference to the parent that __post_init__ has set
            return self._unstored(value)
        self._enclosing.add(id(value))
        try:
            return self._of_class(value) if type(value) not in _EXACT else self._of_builtin(value)
        finally:
            self._enclosing.discard(id(value))

    def _of_class(self, value: Any) -> Payload:
        kind = type(value)
        name = f"{kind.__module__}:{kind.__qualname__}"
        if self._is_payload or _class_named(name) is kind:
            if isinstance(value, Enum):
                return ["enum", name, self.of(value.value)]
            if _is_named_tuple(kind):
                return ["instance", name, self._of_each(value._asdict())]
            if is_model(kind):
                private = self._of_each(value.__pydantic_private__ or {})
                return ["instance", name, self._of_each(vars(value)), private, sorted(value.model_fields_set)]
            if is_struct(kind) or dataclasses.is_dataclass(kind):
                fields = {field: getattr(value, field) for field in _fields(kind) if hasattr(value, field)}
                return ["instance", name, self._of_each(fields | getattr(value, "__dict__", {}))]
        return _UNSTORED if self._is_payload else self._of_builtin(value)

    def _of_each(self, attributes: dict[str, Any]) -> dict[str, Payload]:
        return {name: self.of(each) for name, each in attributes.items()}

    def _of_builtin(self, value: Any) -> Payload:
        if isinstance(value, LEAVES) and (type(value) is not int or value.bit_length() < 64):
            return value
        if isinstance(value, dict):
            return ["dict", *([self.of(key), self.of(each)] for key, each in value.items())]
        if isinstance(value, datetime):
            zone = value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None
            return ["datetime", value.isoformat(), zone, value.fold]
        if isinstance(value, timedelta):
            return ["timedelta", value.days, value.seconds, value.microseconds]
        for tag, (kind, _) in _AS_TEXT.items():
            if isinstance(value, kind):
                return [tag, str(value)]
        for tag, kind in _COLLECTIONS.items():
            if isinstance(value, kind):
                items = [self.of(each) for each in value]  # type: ignore[attr-defined]
                # The items of a set have no position by which one could be found again.
                return _UNSTORED if isinstance(value, set | frozenset) and _UNSTORED in items else [tag, *items]
        return self._unstored(value)

    def _unstored(self, value: object) -> Payload:
        if self._is_payload:
            return _UNSTORED
        kind = type(value)
        is_local = "<locals>" in kind.__qualname__
        fix = "define its class at the top level of a module" if is_local else "use text, an id or a dataclass"
        raise LocalProtocolError(f"a {kind.__name__} cannot be stored{self._purpose}; {fix}")


# -- restoring it


def restored(snapshot: Payload, fallback: _Fallback | None) -> Any:
    match snapshot:
        case ["unstored"] if fallback:
            return fallback()
        case ["instance", name, *state]:
            return restored_instance(_class_of(name, fallback), state, fallback)
        case ["enum", name, value]:
            try:
                return _class_of(name, fallback)(restored(value, _part(fallback, getattr, "value")))
            except (TypeError, ValueError) as error:
                raise DoesNotFit(str(error)) from None
        case ["dict", *pairs]:
            keys = [restored(key, _part(fallback, _at, at)) for at, (key, _) in enumerate(pairs)]
            return {
                key: restored(each, _part(fallback, dict.get, key)) for key, (_, each) in zip(keys, pairs, strict=True)
            }
        case ["datetime", text, zone, fold]:
            moment = datetime.fromisoformat(text).replace(fold=fold)
            return moment.replace(tzinfo=ZoneInfo(zone)) if zone else moment
        case ["timedelta", *numbers]:
            return timedelta(*numbers)
        case [tag, *items] if tag in _COLLECTIONS:
            return _COLLECTIONS[tag](restored(each, _part(fallback, _at, at)) for at, each in enumerate(items))
        case [tag, text]:
            return _AS_TEXT[tag][1](text)
    return snapshot


def _part(fallback: _Fallback | None, get: Callable[[Any, Any], Any], key: Any) -> _Fallback | None:
    return fallback and (lambda: get(fallback(), key))


def _at(collection: Any, position: int) -> Any:
    return list(collection)[position]


def restored_instance(kind: Any, state: list[Any], fallback: _Fallback | None) -> Any:
    def each_restored(snapshots: dict[str, Payload]) -> dict[str, Any]:
        return {name: restored(each, _part(fallback, getattr, name)) for name, each in snapshots.items()}

    attributes = each_restored(state[0])
    for name, default in _fields(kind).items():
        if name not in attributes:  # the field is new
            attributes[name] = getattr(fallback(), name, None) if fallback else default()
    if _is_named_tuple(kind):
        return kind._make(attributes[name] for name in kind._fields)
    if is_model(kind):
        private, given = state[1:] or ({}, attributes)
        made = object.__new__(kind)
        new = {name: each for name, each in kind.__private_attributes__.items() if name not in private}
        defaults = {
            name: each.default_factory() if each.default_factory else each.default for name, each in new.items()
        }
        made.__setstate__(
            {
                "__dict__": attributes,
                "__pydantic_fields_set__": set(given),
                "__pydantic_private__": defaults | each_restored(private) if kind.__private_attributes__ else None,
            }
        )
        return made
    if is_struct(kind):
        import msgspec

        # A Struct cannot be created without its __post_init__, which has accepted the payload as it was sent.
        made = fallback() if fallback else kind(**{name: attributes[name] for name in kind.__struct_fields__})
        put: Callable[[Any, str, Any], None] = msgspec.structs.force_setattr
    else:
        made, put = object.__new__(kind), object.__setattr__
    for name, value in attributes.items():
        try:
            put(made, name, value)
        except AttributeError:
            raise DoesNotFit(f"{kind.__name__} has no field {name!r}") from None
    return made


def _fields(kind: Any) -> dict[str, Callable[[], Any]]:
    """The fields of a class, each with a function that returns its default or raises DoesNotFit."""

    def default(name: str) -> Any:
        if is_model(kind):
            field = kind.model_fields[name]
            return _missing(kind, name) if field.is_required() else field.get_default(call_default_factory=True)
        if _is_named_tuple(kind):
            return kind._field_defaults[name] if name in kind._field_defaults else _missing(kind, name)
        absent: object = dataclasses.MISSING
        if is_struct(kind):
            import msgspec

            absent, fields = msgspec.NODEFAULT, msgspec.structs.fields(kind)
        else:
            fields = dataclasses.fields(kind)  # type: ignore[assignment]
        field = next(each for each in fields if each.name == name)
        if field.default_factory is not absent:
            return field.default_factory()
        return _missing(kind, name) if field.default is absent else field.default

    if is_model(kind):
        names = kind.model_fields
    elif dataclasses.is_dataclass(kind):
        names = [field.name for field in dataclasses.fields(kind)]
    else:
        names = kind.__struct_fields__ if is_struct(kind) else kind._fields
    return {name: partial(default, name) for name in names}


def _missing(kind: type, name: str) -> NoReturn:
    raise DoesNotFit(f"the field {name!r} of {kind.__name__} is missing")


def _is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def _class_of(name: str, fallback: _Fallback | None) -> Any:
    if found := _class_named(name):
        return found
    if fallback is None:
        raise DoesNotFit(f"the class {name} does not exist, or its module is not imported")
    return type(fallback())


def _class_named(name: str) -> type | None:
    """The class ``module:name``, if its module is imported and its instances can be restored."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if not isinstance(found, type):
        return None
    has_fields = dataclasses.is_dataclass(found) or is_model(found) or is_struct(found) or _is_named_tuple(found)
    return found if has_fields or issubclass(found, Enum) else None

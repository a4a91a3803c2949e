"""Converts application objects to plain values (snapshots), and restores them with their original types.

A snapshot is a plain value, or a list whose first item names the type. An instance is restored from its attributes,
without ``__init__`` or validators, which could compute other values. Only dataclasses, models, Structs, enums and
subclasses of built-in types are restored, and only from modules that the program imports: a row cannot make it run
other code.

A new tag must have the form ``[tag, one item]``. A reader that lacks the tag, as after a rollback, raises an error for
that form, but returns any other unknown list as if it were the value.
"""

import dataclasses
import logging
import sys
from collections import defaultdict
from collections.abc import Callable, Collection
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from enum import Enum, Flag, auto
from functools import partial, reduce
from itertools import islice
from operator import or_
from types import LazyImportType
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from raftcoord._internal.logs.log_once import warn_once
from raftcoord.errors import LocalProtocolError
from raftcoord.types import Payload
from raftcoord.values import modules, rows, subclasses
from raftcoord.values.layouts import get_layout, has_fields
from raftcoord.values.plain import EXACT_LEAVES, SCALAR_TYPES

_log: Final = logging.getLogger("raftcoord.values")

_REPEATED_ITEMS_MAX: Final = 1 << 22
"""The maximum number of items that repeated references can add to a snapshot.

A sublist that is referenced many times uses little memory, but is stored once per reference.
"""
_REUSED_ITEMS_MIN: Final = 64

_COLLECTIONS: Final[dict[str, type]] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset}
_TEXT_ENCODED_TYPES: Final[dict[str, tuple[type, Callable[[str], Any]]]] = {
    "int": (int, int),
    "Decimal": (Decimal, Decimal),
    "UUID": (UUID, UUID),
    "date": (date, date.fromisoformat),
    "time": (time, time.fromisoformat),
}
_TEXT_TAGS: Final[dict[type, str]] = {Decimal: "Decimal", UUID: "UUID", date: "date"}
"""The types that are always stored as text. A lookup is much faster than trying each built-in type."""
_LOSSLESS_TYPES: Final = frozenset(
    {
        *EXACT_LEAVES,
        *_COLLECTIONS.values(),
        *(kind for kind, _ in _TEXT_ENCODED_TYPES.values()),
        dict,
        datetime,
        timedelta,
    }
)
_ATTRIBUTE_DICT: Final = "raftcoord.api.subclasses:AttributeDict"
"""The stored name of ``subclasses.AttributeDict``. It is part of the format, so it does not follow the class."""

_UNSTORED: Final = ["unstored"]
"""The placeholder for an unsupported value, such as a URL, in a typed payload.

The value is restored from the original payload. generated.py handles values that would differ.
"""

_CLASS_OF_MEMBER: Final = ".__objclass__"
"""The suffix after each member name in an enum's class path, as in "shop:Currency.EUR.__objclass__".

It records the member's name in a path that still resolves to the class.
"""

_Fallback = Callable[[], Any]
"""A callable that returns the corresponding value from the revalidated payload."""


class DoesNotFit(Exception):
    """A stored value is incompatible with the current class definitions."""


class TooLarge(LocalProtocolError):
    """A value exceeds the size limit."""


class InstanceState(NamedTuple):
    """The parts of an instance's snapshot after its tag and class name. A snapshot can end after any part."""

    attributes: dict[str, Payload]
    private: dict[str, Payload] | None = None
    """A model's private attributes."""
    listed: list[str] | None = None
    """The fields of a model that were set. For other classes, all fields, or none in a payload."""
    extras: dict[str, Payload] | None = None
    """A model's extra fields."""
    computed: list[str] | None = None
    """The attributes that are not fields."""
    unset: list[str] | None = None
    """A model's private attributes that have no value."""
    defaults: list[str] | None = None
    """The fields that have their declared default."""


# -- taking a snapshot


class DetailLevel(Enum):
    """How much of a value a snapshot contains."""

    BASIC = auto()
    """Omits a model's extra fields, a time's zone and fold, and the additional data in subclasses of built-in types.

    A step's ``digest`` and some stored fingerprints are hashes of this form.
    """
    DATA = auto()
    """Adds the data that BASIC omits. Used for hashing; an OrderedDict still equals a dict."""
    TYPES = auto()
    """Adds the types that another process can restore. A warning is logged for any other type."""
    COPY = auto()
    """Preserves all types. The snapshot contains live objects, so it cannot be serialized."""


@dataclasses.dataclass
class _CopiedValue:
    value: Any


class SnapshotEncoder:
    """Encodes objects as snapshots.

    If ``is_payload`` is true, a value of an unsupported type is replaced with a placeholder. If ``is_payload`` is
    false, the value is stored as its base type where possible, and is otherwise rejected.

    With ``describes_fields``, an instance's snapshot has all parts of ``InstanceState``. Snapshots that are hashed must
    not have them.
    """

    def __init__(
        self,
        *,
        is_payload: bool,
        purpose: str = " for the second phase",
        bytes_max: int = sys.maxsize,
        detail: DetailLevel = DetailLevel.TYPES,
        describes_fields: bool = False,
    ) -> None:
        self._describes_fields = describes_fields
        self._purpose = purpose
        self._is_payload = is_payload
        self._bytes_max = bytes_max
        self._detail = detail
        self._enclosing: set[int] = set()
        self._reusable: dict[int, tuple[object, Payload, int, int]] = {}
        self._items = self._text_bytes = self._repeated_items = 0
        self.has_more_data = False
        """Whether a DetailLevel.DATA snapshot differs from the DetailLevel.BASIC snapshot."""
        self.omitted: list[tuple[Any, list[Any]]] = []
        """The payload's unsupported values, each with its placeholder in the snapshot."""

    def encode(self, value: Any) -> Payload:
        """Return a snapshot of ``value``.

        Raises LocalProtocolError for an unsupported value, or TooLarge as soon as the size limit is certain to be
        exceeded.
        """
        kind = type(value)
        if kind in EXACT_LEAVES and (kind is not int or value.bit_length() < 64):  # it contains no other value
            self._add_to_size(1, len(value) if kind is str or kind is bytes else 0)
            return value
        if (identity := id(value)) in self._enclosing:  # such as a reference to the parent that __post_init__ has set
            return self._handle_unsupported(value)
        if identity in self._reusable:
            _, snapshot, items, text_bytes = self._reusable[identity]
            self._repeated_items += items
            self._add_to_size(items, text_bytes)
            return snapshot
        items, text_bytes = self._items, self._text_bytes
        self._add_to_size(1, 0)
        self._enclosing.add(identity)
        try:
            snapshot = self._encode_builtin(value) if kind in _LOSSLESS_TYPES else self._encode_instance(value)
        finally:
            self._enclosing.discard(identity)
        if self._items - items >= _REUSED_ITEMS_MIN:  # storing the value prevents reuse of its id
            self._reusable[identity] = value, snapshot, self._items - items, self._text_bytes - text_bytes
        return snapshot

    def _add_to_size(self, items: int, text_bytes: int) -> None:
        self._items += items
        self._text_bytes += text_bytes
        if self._items + self._text_bytes > self._bytes_max:
            raise TooLarge(
                f"the value is too large; at most {self._bytes_max} bytes can be stored, so use an id instead"
            )
        if self._repeated_items > _REPEATED_ITEMS_MAX:
            raise TooLarge(
                f"the value expands to more than {_REPEATED_ITEMS_MAX} items through repeated references; use an id "
                "instead"
            )

    def _encode_instance(self, value: Any) -> Payload:
        kind = type(value)
        name = _ATTRIBUTE_DICT if kind is subclasses.AttributeDict else f"{kind.__module__}:{kind.__qualname__}"
        has_names = self._detail is DetailLevel.TYPES and not self._is_payload
        if has_fields(kind) and (self._is_payload or _find_class(name) is kind):
            if isinstance(value, Enum):
                return ["enum", _append_member_names(name, value) if has_names else name, self.encode(value.value)]
            layout = get_layout(kind)
            if layout.is_named_tuple:
                snapshot = ["instance", name, self._encode_attributes(value._asdict())]
                snapshot = self._describe_fields(snapshot, value, value._fields)
                if subclasses.get_attributes(value):
                    return self._handle_lossy_value(value, snapshot, "without its other attributes; use a dataclass")
                return snapshot
            if layout.is_model:
                private = self._encode_attributes(value.__pydantic_private__ or {})
                snapshot = [
                    "instance",
                    name,
                    self._encode_attributes(vars(value)),
                    private,
                    sorted(value.model_fields_set),
                ]
                if value.__pydantic_extra__ and self._detail is not DetailLevel.BASIC:
                    self.has_more_data = True
                    snapshot.append(self._encode_attributes(value.__pydantic_extra__))
                return self._describe_fields(snapshot, value, layout.fields)
            fields = {field: getattr(value, field) for field in layout.fields if hasattr(value, field)}
            attributes = self._encode_attributes(fields | getattr(value, "__dict__", {}))
            if layout.is_struct and self._detail is DetailLevel.COPY:
                return _CopiedValue(Restorer().restore_instance(kind, [attributes], value.__copy__))
            snapshot = ["instance", name, attributes]
            if has_names and (len(attributes) > len(fields) or hasattr(kind, "__post_init__")):
                snapshot += [{}, list(fields)]  # the form of a model; see _check_not_renamed
            if subclasses.find_builtin_base(kind) is None or self._detail is DetailLevel.BASIC:
                return self._describe_fields(snapshot, value, fields)
            self.has_more_data = True  # the dataclass is also a dict or another built-in type
        if self._is_payload and kind not in SCALAR_TYPES:
            return self._omit(value)
        if self._detail is DetailLevel.BASIC:
            return self._encode_builtin(value)
        return (
            self._encode_subclass_data(value)
            if self._detail is DetailLevel.DATA
            else self._encode_subclass(value, name)
        )

    def _encode_items(self, collection: Collection[Any]) -> list[Payload]:
        if not self._describes_fields or type(collection) not in (list, tuple) or len(collection) < rows.ROWS_MIN:
            return [self.encode(each) for each in collection]
        head, *others = collection
        first = self.encode(head)
        if rows.is_described_instance(first) and set(map(type, others)) == {type(head)}:
            items_per_row = 1 + len(get_layout(type(head)).fields)
            is_reusable = items_per_row >= _REUSED_ITEMS_MIN
            if not is_reusable and (encoded := rows.encode_rows(others, first)):
                snapshots, text_bytes = encoded
                self._add_to_size(len(others) * items_per_row, text_bytes)
                return [first, *snapshots]
        return [first, *(self.encode(each) for each in others)]

    def _describe_fields(self, snapshot: list[Any], value: Any, fields: Collection[str]) -> list[Any]:
        """Return the ``snapshot`` of the instance ``value`` with all parts of ``InstanceState``, if they are wanted."""
        if not self._describes_fields:
            return snapshot
        state = InstanceState(*snapshot[2:])
        private = state.private or {}
        listed = state.listed
        if listed is None:
            listed = [] if self._is_payload else list(fields)
        described = InstanceState(
            state.attributes,
            private,
            listed,
            state.extras or {},
            computed=[name for name in state.attributes if name not in fields],
            unset=[name for name in getattr(type(value), "__private_attributes__", ()) if name not in private],
            defaults=get_layout(type(value)).find_fields_with_default(value),
        )
        return [*snapshot[:2], *described]

    def _encode_subclass(self, value: Any, name: str) -> Payload:
        kind = type(value)
        has_access = subclasses.has_attribute_access(value)
        if subclasses.find_builtin_base(kind):
            content, state = subclasses.get_content(value), subclasses.get_state(value)
            if self._detail is DetailLevel.COPY:
                # Other attributes, such as an SDK's connection, are shared with the original.
                state = state and {
                    at: each.copy() if type(each) in (dict, list, set) else each for at, each in state.items()
                }
                return _CopiedValue(
                    subclasses.rebuild(kind, Restorer().restore(self._encode_builtin(content), None), state)
                )
            if _find_class(name) is kind and _has_only_public_attributes(state):
                with suppress(LocalProtocolError):  # after TooLarge, the next value raises it again
                    attributes = state and {at: self._encode_attribute(each) for at, each in state.items()}
                    return ["subclass", [name, self._encode_builtin(content), attributes, has_access]]
        snapshot = self._encode_builtin(value)
        if name == "asyncpg.pgproto.pgproto:UUID" and self._detail is DetailLevel.TYPES:  # it adds nothing to UUID
            return snapshot
        if has_access:
            snapshot = ["subclass", ["", snapshot, {}, True]]
        return self._handle_lossy_value(
            value, snapshot, f"as its built-in type, without its methods and attributes; {_suggest_fix(kind)}"
        )

    def _encode_attribute(self, value: Any) -> Payload:
        is_factory = type(value) is type and value in subclasses.FACTORIES.values()
        return ["factory", value.__name__] if is_factory else self.encode(value)

    def _encode_subclass_data(self, value: Any) -> Payload:
        snapshot = self._encode_builtin(value)
        if not subclasses.find_builtin_base(type(value)):
            return snapshot
        state = subclasses.get_state(value)
        more = state if state and _has_only_public_attributes(state) else {}
        if isinstance(value, defaultdict):
            more.pop("default_factory", None)
        if isinstance(value, dict):
            content = subclasses.get_content(value)
            more = {name: each for name, each in more.items() if name not in content or content[name] is not each}
            if content != dict(value.items()):  # a form's dict shows one of several values for each key
                more[""] = content
        if more:
            with suppress(LocalProtocolError):
                snapshot = ["data", [snapshot, self._encode_attributes(more)]]
                self.has_more_data = True
        return snapshot

    def _handle_lossy_value(self, value: object, snapshot: Payload, how: str) -> Payload:
        """Return what to store for ``value`` when ``snapshot`` cannot represent it exactly.

        At DetailLevel.COPY, the original value is kept, unless it is a memoryview. In all other cases, ``snapshot`` is
        returned. At DetailLevel.TYPES, a warning is also logged, in which ``how`` describes the stored form.
        """
        if self._detail is DetailLevel.COPY and not isinstance(value, memoryview):
            return _CopiedValue(value)
        if self._detail is DetailLevel.TYPES:
            warn_once(_log, f"a value of type {type(value).__module__}.{type(value).__qualname__} is stored {how}")
        return snapshot

    def _encode_time(self, value: datetime | time) -> Payload:
        zone = value.tzinfo
        key = zone.key if isinstance(zone, ZoneInfo) else None
        snapshot: Payload
        if isinstance(value, datetime):
            snapshot = ["datetime", value.isoformat(), key, value.fold]
        elif (key or value.fold) and self._detail is not DetailLevel.BASIC:
            self.has_more_data = True
            snapshot = ["zoned_time", [value.isoformat(), key, value.fold]]
        else:
            snapshot = ["time", str(value)]
        if zone is None or key or _is_fixed_offset(zone):
            return snapshot
        return self._handle_lossy_value(
            value, snapshot, "without the name and rules of its time zone; use zoneinfo.ZoneInfo or UTC"
        )

    def _encode_attributes(self, attributes: dict[str, Any]) -> dict[str, Payload]:
        return {name: self.encode(each) for name, each in attributes.items()}

    def _encode_builtin(self, value: Any) -> Payload:
        if tag := _TEXT_TAGS.get(type(value)):
            self._add_to_size(0, len(text := str(value)))
            return [tag, text]
        if isinstance(value, SCALAR_TYPES) and (type(value) is not int or value.bit_length() < 64):
            if isinstance(value, int) and not -(1 << 63) <= value < 1 << 64:
                return self._encode_builtin(int(value))
            if isinstance(value, str | bytes | bytearray | memoryview):
                self._add_to_size(0, len(value))
            return bytes(value) if isinstance(value, memoryview) else value
        if isinstance(value, dict):
            return ["dict", *([self.encode(key), self.encode(each)] for key, each in value.items())]
        for tag, kind in _COLLECTIONS.items():
            if isinstance(value, kind):
                items = self._encode_items(value)  # type: ignore[arg-type]
                # Set items have no position, so an omitted item could not be looked up in the payload.
                return self._omit(value) if kind in (set, frozenset) and _UNSTORED in items else [tag, *items]
        if isinstance(value, datetime | time):
            return self._encode_time(value)
        if isinstance(value, timedelta):
            return ["timedelta", value.days, value.seconds, value.microseconds]
        for tag, (kind, _) in _TEXT_ENCODED_TYPES.items():
            if isinstance(value, kind):
                self._add_to_size(0, len(text := str(value)))
                return [tag, text]
        return self._handle_unsupported(value)

    def _omit(self, value: object) -> Payload:
        self.omitted.append((value, placeholder := _UNSTORED.copy()))
        return placeholder

    def _handle_unsupported(self, value: object) -> Payload:
        if self._is_payload:
            return self._omit(value)
        kind = type(value)
        raise LocalProtocolError(
            f"a value of type {kind.__name__} cannot be stored{self._purpose}; {_suggest_fix(kind)}"
        )


def _append_member_names(name: str, value: Enum) -> str:
    """Return the class path ``name``, with the member names of ``value`` appended if possible.

    Only integer enums need the names, because ``auto()`` can renumber their members in a later deploy.
    """
    members: list[Any] = list(value) if isinstance(value, Flag) else [value]
    if type(value.value) is not int or not members or reduce(or_, members) != value:
        return name
    path = name + "".join(f".{each.name}{_CLASS_OF_MEMBER}" for each in members)
    return path if _find_class(path) is type(value) else name


def _suggest_fix(kind: type) -> str:
    is_local = "<locals>" in kind.__qualname__
    return "define its class at the top level of a module" if is_local else "use text, an id or a dataclass"


def _has_only_public_attributes(state: dict[str, Any] | None) -> bool:
    """Return whether all attributes are public. Private state is not stored, because it may hold an SDK's API key."""
    return not any(str(name).startswith("_") for name in state or ())


def _is_fixed_offset(zone: tzinfo) -> bool:
    try:
        offset = zone.utcoffset(None)
    except AttributeError, TypeError:  # the class requires a date
        return False
    return offset is not None and (type(zone) is not timezone or zone.tzname(None) == timezone(offset).tzname(None))


# -- restoring a snapshot


class RemovedField(NamedTuple):
    """The stored attribute ``name`` of an instance's ``state``, which is not a field of its class ``kind``."""

    kind: type
    name: str
    state: list[Any]
    is_unrestorable: bool
    """Whether the class has no place for the value, or the value's own class is gone too."""


def _get_new_private_defaults(kind: Any, stored: Collection[str], unset: Collection[str] | None) -> dict[str, Any]:
    """Return the defaults of the private attributes that a model has gained since its snapshot.

    ``unset`` is None if the snapshot does not list those that had no value. Any without a default may then be one.
    """
    from pydantic_core import PydanticUndefined

    defaults = {
        name: each.default_factory() if each.default_factory else each.default
        for name, each in kind.__private_attributes__.items()
        if name not in stored
    }
    may_be_unset = defaults if unset is None else unset
    return {name: each for name, each in defaults.items() if each is not PydanticUndefined or name not in may_be_unset}


def refuse_if_unrestorable(field: RemovedField) -> None:
    if field.is_unrestorable:
        raise DoesNotFit(f"{field.kind.__name__} has no field {field.name!r}; keep the old field") from None


class Restorer:
    """Restores objects from snapshots. The module ``near`` is searched first for classes that have moved.

    ``on_removed`` can raise DoesNotFit. If it returns, the instance lacks an attribute that cannot be restored.
    """

    def __init__(
        self,
        near: str = "",
        *,
        is_discarded: bool = False,
        on_removed: Callable[[RemovedField], None] = refuse_if_unrestorable,
    ) -> None:
        self._on_removed = on_removed
        self._is_discarded = is_discarded
        self._near = near
        self._moved: dict[str, type | None] = {}
        self._found: dict[str, type] = {}

    def restore(self, snapshot: Payload, fallback: _Fallback | None) -> Any:
        if type(snapshot) in EXACT_LEAVES:
            return snapshot
        match snapshot:
            case ["unstored"] if fallback:
                return fallback()
            case ["instance", name, *state]:
                return self.restore_instance(self._resolve_class(name, fallback, state[0]), state, fallback)
            case ["enum", name, value]:
                return self._restore_enum(
                    name, self.restore(value, _make_child_fallback(fallback, getattr, "value")), fallback
                )
            case _CopiedValue(value):
                return value
            case ["subclass", [name, content, state, has_access]]:
                return self._restore_subclass(name, self.restore(content, None), state, has_access)
            case ["factory", name]:
                return subclasses.FACTORIES[name]
            case ["zoned_time", [text, zone, fold]]:
                clock = time.fromisoformat(text).replace(fold=fold)
                return clock.replace(tzinfo=ZoneInfo(zone)) if zone else clock
            case ["dict", *pairs]:
                keys = [
                    self.restore(key, _make_child_fallback(fallback, _get_item_at, at))
                    for at, (key, _) in enumerate(pairs)
                ]
                return {
                    key: self.restore(each, _make_child_fallback(fallback, partial(_get_value, at), key))
                    for at, (key, (_, each)) in enumerate(zip(keys, pairs, strict=True))
                }
            case ["datetime", text, zone, fold]:
                moment = datetime.fromisoformat(text).replace(fold=fold)
                return moment.replace(tzinfo=ZoneInfo(zone)) if zone else moment
            case ["timedelta", *numbers]:
                return timedelta(*numbers)
            case [tag, *items] if tag in _COLLECTIONS:
                if len(items) >= rows.ROWS_MIN and (instances := self._restore_rows(items, fallback)):
                    return _COLLECTIONS[tag](instances)
                return _COLLECTIONS[tag](
                    self.restore(each, _make_child_fallback(fallback, _get_item_at, at))
                    for at, each in enumerate(items)
                )
            case [tag, text]:
                return _TEXT_ENCODED_TYPES[tag][1](text)
        return snapshot

    def _restore_rows(self, snapshots: list[Payload], fallback: _Fallback | None) -> list[Any] | None:
        name = rows.find_class_name(snapshots)
        kind = None if name is None else self._find_class_with_fields(name)
        if kind is None or issubclass(kind, Enum):
            return None
        return rows.restore_rows(snapshots, kind, fallback)

    def _find_class_with_fields(self, name: str) -> type | None:
        if name not in self._found and (found := _find_class(name)) and has_fields(found):
            self._found[name] = found
        return self._found.get(name)

    def restore_instance(self, kind: Any, state: list[Any], fallback: _Fallback | None) -> Any:
        def restore_attributes(snapshots: dict[str, Payload]) -> dict[str, Any]:
            return {
                name: self.restore(each, _make_child_fallback(fallback, getattr, name))
                for name, each in snapshots.items()
            }

        layout = get_layout(kind)
        fields = layout.fields
        attributes = {}
        for name, each in state[0].items():
            if type(each) in EXACT_LEAVES and name in fields:
                attributes[name] = each
                continue
            try:
                attributes[name] = self.restore(each, _make_child_fallback(fallback, getattr, name))
            except AttributeError, DoesNotFit:  # its class is gone, and the validated payload cannot supply it
                if name in fields:
                    raise
            if name not in fields:
                self._on_removed(RemovedField(kind, name, state, name not in attributes))
        extra = restore_attributes(state[3]) if state[3:] and state[3] else {}
        for name in fields:
            if name in extra:  # a former extra that is now a declared field
                attributes.setdefault(name, extra.pop(name))
            if name not in attributes:  # the field is new
                attributes[name] = getattr(fallback(), name, None) if fallback else _get_default(kind, name)
                if not fallback:
                    _check_not_renamed(kind, name, state)
        if extra and not layout.is_model:
            raise DoesNotFit(f"{kind.__name__} has no place for the stored extra fields; keep the pydantic model")
        if layout.is_named_tuple:
            for name in attributes.keys() - fields:
                self._on_removed(RemovedField(kind, name, state, is_unrestorable=True))
            return kind._make(attributes[name] for name in kind._fields)
        if layout.is_model:
            private, given = state[1:3] or ({}, attributes)
            made = object.__new__(kind)
            unset = state[5] if state[5:] else None
            defaults = _get_new_private_defaults(kind, private, unset) if kind.__private_attributes__ else {}
            if defaults and fallback:  # the class may compute them, as it may compute a new field
                defaults = self._compute_private(kind, defaults, fallback)
            made.__setstate__(
                {
                    "__dict__": attributes,
                    "__pydantic_fields_set__": set(given),
                    "__pydantic_extra__": extra if extra or kind.model_config.get("extra") == "allow" else None,
                    "__pydantic_private__": defaults | restore_attributes(private)
                    if kind.__private_attributes__
                    else None,
                }
            )
            return made
        if layout.is_struct:
            import msgspec

            # Creating a Struct always runs __post_init__, so prefer the instance built from the original payload.
            has_hook = hasattr(kind, "__post_init__")
            made = fallback() if fallback and has_hook else self._new_struct(kind, attributes, state[0])
            put: Callable[[Any, str, Any], None] = msgspec.structs.force_setattr
        else:
            made, put = object.__new__(kind), object.__setattr__
        for name, value in attributes.items():
            try:
                put(made, name, value)
            except AttributeError:
                removed = RemovedField(kind, name, state, is_unrestorable=True)
                if name in fields:
                    refuse_if_unrestorable(removed)
                self._on_removed(removed)
        return made

    def _compute_private(self, kind: type, defaults: dict[str, Any], fallback: _Fallback) -> dict[str, Any]:
        """Return the private attributes of the validated payload. Raises DoesNotFit if it has become invalid.

        Attributes without a default are then left unset instead, because the class may never set them.
        """
        from pydantic_core import PydanticUndefined

        with suppress(Exception):
            return {name: each for name, each in fallback().__pydantic_private__.items() if name in defaults}
        for name, default in defaults.items():
            if default is not PydanticUndefined:
                raise DoesNotFit(f"the new {kind.__name__}.{name} cannot be computed, because the payload is refused")
        return {}

    def _restore_enum(self, path: str, value: Any, fallback: _Fallback | None) -> Any:
        name, *members = path.replace(_CLASS_OF_MEMBER, "").rsplit(".", path.count(_CLASS_OF_MEMBER))
        kind = self._resolve_class(name, fallback, None)
        try:
            by_value = kind(value)  # a removed value may have been an amount, so check more than the name
            if not members:
                return by_value
            if _is_renamed_member(by_value, value, members):
                warn_once(
                    _log, f"the enum {kind.__name__} lacks a stored name, so the member with the same value is used"
                )
                return by_value
            return reduce(or_, (kind[each] for each in members))
        except KeyError, TypeError, ValueError:
            raise DoesNotFit(
                f"the enum {kind.__name__} lacks the stored value; keep its old members. After a rename, add the old "
                "name as an alias: OLD = NEW"
            ) from None

    def _new_struct(self, kind: Any, attributes: dict[str, Any], snapshots: dict[str, Payload]) -> Any:
        """Create a Struct for the caller to fill in.

        ``__post_init__`` receives copies of the attributes, because it may mutate them.
        """
        if hasattr(kind, "__post_init__") and not self._is_discarded:
            copier = Restorer(self._near, is_discarded=True, on_removed=self._on_removed)
            kept = snapshots.keys() & kind.__struct_fields__
            attributes = attributes | {name: copier.restore(snapshots[name], None) for name in kept}
        return kind(**{name: attributes[name] for name in kind.__struct_fields__})

    def _restore_subclass(self, name: str, content: Any, state: dict[str, Payload] | None, has_access: bool) -> Any:
        def is_compatible(kind: type) -> bool:
            return bool(subclasses.find_builtin_base(kind)) and issubclass(
                kind, bytes | bytearray if type(content) is bytes else type(content)
            )

        if not name:
            return subclasses.AttributeDict(content) if has_access else content
        if (kind := self._find_matching_class(name, is_compatible)) is None:
            raise _make_missing_class_error(name)
        return subclasses.rebuild(kind, content, state and {at: self.restore(each, None) for at, each in state.items()})

    def _resolve_class(self, name: str, fallback: _Fallback | None, attributes: dict[str, Payload] | None) -> Any:
        """Return the class stored as ``name``, even if it has moved. Raise DoesNotFit if it is not found.

        ``attributes`` holds the stored attributes of the instance, or is None for an enum.
        """

        def is_compatible(kind: type) -> bool:
            if attributes is None or issubclass(kind, Enum):
                return attributes is None and issubclass(kind, Enum)
            if not has_fields(kind):
                return False
            fields = get_layout(kind).fields
            return attributes.keys() <= fields or fields <= attributes.keys()

        if found := self._find_class_with_fields(name):
            return found
        if fallback:
            return type(fallback())
        if found := self._find_matching_class(name, is_compatible):
            return found
        raise _make_missing_class_error(name)

    def _find_matching_class(self, name: str, is_compatible: Callable[[type], bool]) -> type | None:
        if (found := _find_class(name)) and is_compatible(found):
            return found
        if name not in self._moved:
            self._moved[name] = _find_moved_class(name, self._near, is_compatible)
        return self._moved[name]


def _make_missing_class_error(name: str) -> DoesNotFit:
    return DoesNotFit(
        f"the class {name} does not exist, or its module is not imported; import the module, and keep the old name in "
        "it as an alias"
    )


def _is_renamed_member(found: Enum, number: int, names: list[str]) -> bool:
    """Return whether ``found`` is the enum member that was stored, but has since been renamed.

    ``number`` and ``names`` are the stored value and member names. The result is False if ``auto()`` may have assigned
    the number, because ``auto()`` gives a removed member's number to the next member.
    """
    known = type(found).__members__
    members: list[Enum] = list(found) if isinstance(found, Flag) else [found]
    kept = [known[each] for each in names if each in known]
    if found.value != number or not len(kept) < len(names) == len(members) or not set(kept) <= set(members):
        return False
    # auto() gives the number of a removed member to the next one.
    may_be_automatic = isinstance(found, Flag) or number - 1 in (-1, 0, *(each.value for each in known.values()))
    return not may_be_automatic


def _make_child_fallback(fallback: _Fallback | None, get: Callable[[Any, Any], Any], key: Any) -> _Fallback | None:
    return fallback and (lambda: get(fallback(), key))


def _get_value(position: int, mapping: dict[Any, Any], key: Any) -> Any:
    """Return the value for ``key``. A generated key differs in each validation, so its position is used instead."""
    return mapping[key] if key in mapping else next(islice(mapping.values(), position, None), None)


def _get_item_at(collection: Any, position: int) -> Any:
    return (collection if type(collection) in (list, tuple) else list(collection))[position]


def _get_default(kind: Any, name: str) -> Any:
    """Return the default of the field ``name``, or raise DoesNotFit."""
    layout = get_layout(kind)
    if layout.is_model:
        if not (field := kind.model_fields[name]).is_required():
            return field.get_default(call_default_factory=True)
    elif layout.is_named_tuple:
        if name in kind._field_defaults:
            return kind._field_defaults[name]
    else:
        absent: object = dataclasses.MISSING
        if layout.is_struct:
            import msgspec

            absent, fields = msgspec.NODEFAULT, msgspec.structs.fields(kind)
        else:
            fields = dataclasses.fields(kind)  # type: ignore[assignment]
        field = next(each for each in fields if each.name == name)
        if field.default_factory is not absent:
            return field.default_factory()
        if field.default is not absent:
            return field.default
    raise DoesNotFit(f"the field {name!r} of {kind.__name__} is missing; give it a default")


def _check_not_renamed(kind: type, new: str, state: list[Any]) -> None:
    """Raise DoesNotFit if the field ``new`` may be a stored field under a new name.

    A rename is suspected if the snapshot contains a field that the class no longer has.
    """
    # A snapshot may not record which attributes are fields, and __post_init__ can set others.
    stored = state[2] if state[2:] else () if hasattr(kind, "__post_init__") else state[0]
    for old in stored:
        if old in state[0] and old not in get_layout(kind).fields and not hasattr(kind, old):
            raise DoesNotFit(
                f"the field {old!r} of {kind.__name__} may have been renamed to {new!r}; keep the old field, with a "
                "default, until the jobs that use it have finished"
            )


def _find_class(name: str) -> type | None:
    """Return the class named ``module:qualname``, or None if it is not found."""
    if name == _ATTRIBUTE_DICT:
        return subclasses.AttributeDict
    module, _, path = name.partition(":")
    modules.import_if_declared(module)
    is_script = module not in sys.modules and modules.is_loaded(module)
    found: Any = sys.modules.get("__main__" if is_script else module)
    for part in path.split("."):
        found = modules.get_namespace(found).get(part)
        if type(found) is LazyImportType:
            with suppress(ImportError):
                found = found.resolve()
    return found if issubclass(type(found), type) else None


def _find_moved_class(name: str, near: str, is_compatible: Callable[[type], bool]) -> type | None:
    """Search for a class that was not found at its stored path ``name``. Return None if the search fails.

    If the original module is not loaded but its file may still define the class, the search is limited to that file.
    The file may be loaded under another module name.

    Otherwise the module ``near`` is searched first, followed by all loaded application modules. That last search
    succeeds only if exactly one class matches.
    """
    module, _, path = name.partition(":")
    file = None if modules.is_loaded(module) else modules.find_module_path(module)
    if file and modules.may_define(file, path.partition(".")[0]):
        # The class has not moved, but its file may be loaded under another module name.
        same = (_find_class(f"{each}:{path}") for each in modules.find_loaded_names(file))
        return next((kind for kind in same if kind and is_compatible(kind)), None)
    if (nearest := _find_class(f"{near}:{path}")) and is_compatible(nearest):
        return nearest
    kinds = {kind for each in list(sys.modules) if (kind := _find_class(f"{each}:{path}"))}
    found = [
        kind for kind in kinds if modules.is_application_module(kind.__module__, module, near) and is_compatible(kind)
    ]
    return found[0] if len(found) == 1 else None

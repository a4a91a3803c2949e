"""Converts a client's payload to the participant's payload class.

An invalid payload gets a no vote that names the field and the expected type, but not the value. An unknown field is
invalid at every level. Values are not coerced: "7" is not accepted for 7. Only types that the wire format lacks, such
as Decimal, are parsed from their form in values/plain.py. A class with an unsupported field type is refused.
"""

import dataclasses
import json
import types
import typing
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum, Flag
from itertools import chain
from math import isfinite
from typing import Any, Final
from uuid import UUID

from raftcoord.errors import INVALID_PAYLOAD_CODE, LocalProtocolError, did_you_mean
from raftcoord.participants.interface.votes import VoteNo
from raftcoord.participants.payloads import errors, ignored_keys, unknown_fields
from raftcoord.participants.payloads.errors import describe_type, show_name
from raftcoord.types import Payload
from raftcoord.values import rows
from raftcoord.values.plain import is_model, is_struct, to_plain

__all__ = ["UndefinedType", "VoteNo", "make_payload_reader"]

_PRIMITIVE_CHECKS: Final[dict[object, tuple[str, Callable[[Any], bool]]]] = {
    str: ("text", lambda value: type(value) is str),
    int: ("an integer", lambda value: type(value) is int),  # and not bool, which isinstance would accept
    float: (
        "a number",
        lambda value: type(value) in (int, float) and isfinite(value),
    ),  # comparisons with NaN are false
    bool: ("true or false", lambda value: type(value) is bool),
    bytes: ("bytes", lambda value: type(value) is bytes),
    type(None): ("null", lambda value: value is None),
}
_TEXT_PARSERS: Final[dict[object, tuple[str, Callable[[str], Any]]]] = {
    Decimal: ("a decimal number as text, such as '19.99'", Decimal),
    UUID: ("a UUID as text", UUID),
    datetime: ("a date and time as text, such as '2030-01-31T09:30:00+00:00'", datetime.fromisoformat),
    date: ("a date as text, such as '2030-01-31'", date.fromisoformat),
    time: ("a time as text, such as '09:30:00'", time.fromisoformat),
}
_NON_WIRE_TYPE_ERRORS: Final = frozenset(
    {"is_instance_of", "dataclass_exact_type"}
    | {f"{name}_type" for name in ("datetime", "date", "time", "time_delta", "tuple", "set", "frozen_set")}
)
"""Pydantic's strict-mode error codes for values that MessagePack cannot represent, such as dates and sets."""

Reader = Callable[[Payload, str], Any]
"""A function that converts a value. Its second argument is the value's path in the payload, for error messages."""


class UndefinedType(LocalProtocolError):
    """An annotation of a payload's class names a type that does not exist, or not yet."""


@dataclasses.dataclass
class _Build:
    """The shared state of one payload class's readers. ``known`` has the dataclass readers, for recursive types."""

    is_lenient: bool
    known: dict[type, _DataclassReader] = dataclasses.field(default_factory=dict)


def make_payload_reader(kind: type, *, is_lenient: bool = False) -> Callable[[Payload], Any]:
    """Return a function that converts a payload to ``kind`` or raises VoteNo.

    ``kind`` is a dataclass, a pydantic model or a msgspec Struct. pydantic and msgspec do their own conversion. The
    fields of a dataclass can be str, int, float, bool, bytes, Decimal, UUID, datetime, date, time, enums, list[...],
    tuple[...], dict[str, ...], Literal[...], other dataclasses, models and Structs, and unions of these, such as ``str
    | None``. Raises LocalProtocolError for anything else.

    With ``is_lenient``, models and Structs ignore unknown fields unless their classes forbid them.
    """
    read_whole = _make_class_reader(kind, is_lenient=is_lenient, is_nested=False)

    def read(payload: Payload) -> Any:
        try:
            made, reasons = ignored_keys.collect(read_whole, payload)
        except VoteNo as refused:
            refused.code = refused.code or INVALID_PAYLOAD_CODE
            raise
        if reasons:
            raise VoteNo(reasons[0], INVALID_PAYLOAD_CODE)
        return made

    return read


def _make_class_reader(kind: type, *, is_lenient: bool, is_nested: bool) -> Callable[[Payload], Any]:
    """Return a reader that records a reason for a field that its class ignores, so that no union skips the class."""
    if is_struct(kind):
        return _make_struct_reader(kind, is_lenient=is_lenient)
    if is_model(kind):
        return _make_model_reader(kind, is_lenient=is_lenient, is_nested=is_nested)
    if not dataclasses.is_dataclass(kind):
        raise LocalProtocolError(
            f"the payload's type {kind!r} is not a dataclass, pydantic model or msgspec Struct; decorate the class "
            "with @dataclass"
        )
    return _make_dataclass_reader(kind, _Build(is_lenient))


def _make_undefined_error(kind: type, error: NameError) -> UndefinedType:
    why = str(error).partition("\n")[0]
    return UndefinedType(
        f"a type in {kind.__name__} is not defined ({why}); define that type in the same module as the class"
    )


def _make_struct_reader(kind: Any, *, is_lenient: bool) -> Callable[[Payload], Any]:
    import msgspec

    try:
        info = msgspec.inspect.type_info(kind)
    except NameError as error:
        raise _make_undefined_error(kind, error) from None
    except TypeError as error:
        raise LocalProtocolError(f"msgspec cannot convert a payload to {kind.__name__}: {error}") from None

    def read(payload: Payload) -> Any:
        try:
            made = msgspec.convert(payload, kind, str_keys=True)
        except msgspec.ValidationError as error:
            raise VoteNo(errors.describe_msgspec_error(error)) from error
        if not is_lenient and (reason := next(unknown_fields.list_ignored_fields(info, payload), "")):
            ignored_keys.record([reason])
        return made

    return read


def _make_model_reader(kind: Any, *, is_lenient: bool, is_nested: bool) -> Callable[[Payload], Any]:
    from pydantic import ValidationError

    try:
        kind.model_rebuild(_parent_namespace_depth=0)  # it resolves forward references, if there are any
    except NameError as error:
        raise _make_undefined_error(kind, error) from None
    if is_lenient:
        validator = unknown_fields.ModelValidator(kind.model_validate, kind.model_validate_json)
    else:
        validator = unknown_fields.make_strict_validator(kind, is_nested=is_nested)
    declared = unknown_fields.list_declared_names(kind)

    def validate(payload: Payload) -> tuple[Any, list[Any]]:
        try:
            return ignored_keys.collect(validator.from_python, payload)
        except ValidationError as error:
            # A strict model accepts text for a Decimal only in JSON, and JSON has no binary data.
            try:
                text = json.dumps(payload)
            except TypeError:
                if any(each["type"] not in _NON_WIRE_TYPE_ERRORS for each in error.errors()):
                    raise error from None
                return ignored_keys.collect(lambda: validator.from_python(payload, strict=False))
            return ignored_keys.collect(validator.from_json, text)

    def read(payload: Payload) -> Any:
        try:
            made, ignored = validate(payload)
        except ValidationError as error:
            raise VoteNo(errors.describe_pydantic_error(error, declared)) from error
        if ignored:
            holder, path = ignored[0]
            ignored_keys.record([errors.describe_ignored_key(holder, path, payload, declared)])
        return made

    return read


def _make_reader(kind: Any, where: str, build: _Build) -> Reader:
    """Build the reader for a type annotation."""
    kind = _unwrap_new_type(kind)
    origin = typing.get_origin(kind)
    arguments = typing.get_args(kind)
    if kind in _PRIMITIVE_CHECKS:
        return _make_primitive_reader(*_PRIMITIVE_CHECKS[kind])
    if kind in _TEXT_PARSERS:
        return _make_text_reader(*_TEXT_PARSERS[kind])
    if kind is Any:
        return lambda value, _: value
    if origin is typing.Literal:
        return _make_literal_reader(arguments)
    if origin in (typing.Union, types.UnionType):
        return _make_union_reader([(each, _make_reader(each, where, build)) for each in arguments])
    if origin is list:
        return _make_list_reader(_make_reader(arguments[0], where, build))
    if origin is tuple and arguments:
        return _make_tuple_reader(
            [_make_reader(each, where, build) for each in arguments if each is not ...], arguments[-1] is ...
        )
    if origin is dict and _unwrap_new_type(arguments[0]) is str:
        return _make_dict_reader(_make_reader(arguments[1], where, build))
    if isinstance(kind, type) and origin is None:
        if issubclass(kind, Enum):
            return _make_enum_reader(kind)
        if dataclasses.is_dataclass(kind):
            return _make_dataclass_reader(kind, build)
        if is_model(kind) or is_struct(kind):
            return _make_nested_reader(_make_class_reader(kind, is_lenient=build.is_lenient, is_nested=True))
    raise LocalProtocolError(
        f"{where} has the type {kind!r}, which is not supported in a payload; use str, int, float, bool, bytes, "
        "Decimal, UUID, datetime, date, time, an enum, list[...], tuple[...], dict[str, ...], Literal[...] or a "
        "dataclass"
    )


def _is_strictly_equal(value: object, one: object) -> bool:
    return type(value) is type(one) and value == one


def _make_primitive_reader(name: str, fits: Callable[[Any], bool]) -> Reader:
    def read(value: Payload, where: str) -> Any:
        if not fits(value):
            found = "NaN or infinity" if type(value) is float and not isfinite(value) else describe_type(value)
            raise VoteNo(f"{where or 'the payload'} must be {name}, not {found}")
        return value

    return read


def _make_literal_reader(allowed: tuple[Any, ...]) -> Reader:
    def read(value: Payload, where: str) -> Any:
        if not any(_is_strictly_equal(value, each) for each in allowed):
            raise VoteNo(f"{where or 'the payload'} must be one of {', '.join(map(repr, allowed))}")
        return value

    return read


def _make_text_reader(name: str, parse: Callable[[str], Any]) -> Reader:
    def read(value: Payload, where: str) -> Any:
        with suppress(ValueError, ArithmeticError):
            if type(value) is str or (parse is Decimal and type(value) is int):  # a float has already lost digits
                parsed = parse(str(value))
                if not isinstance(parsed, Decimal) or parsed.is_finite():
                    return parsed
        found = "" if type(value) is str else f", not {describe_type(value)}"
        raise VoteNo(f"{where or 'the payload'} must be {name}{found}")

    return read


def _make_enum_reader(kind: type[Enum]) -> Reader:
    members = [(to_plain(member, kind.__name__), member) for member in kind]

    def read(value: Payload, where: str) -> Any:
        for sent, member in members:
            if _is_strictly_equal(value, sent):
                return member
        if issubclass(kind, Flag) and type(value) is int:  # a combination of members
            with suppress(ValueError):
                return kind(value)
        allowed = ", ".join(repr(sent) for sent, _ in members)
        raise VoteNo(f"{where or 'the payload'} must be one of {allowed}")

    return read


def _make_nested_reader(read_whole: Callable[[Payload], Any]) -> Reader:
    def read(value: Payload, where: str) -> Any:
        try:
            made, reasons = ignored_keys.collect(read_whole, value)
        except VoteNo as refused:
            raise VoteNo(f"{where}: {refused}", refused.code) from refused.__cause__
        ignored_keys.record(f"{where}: {reason}" for reason in reasons)
        return made

    return read


def _make_tuple_reader(items: list[Reader], has_any_length: bool) -> Reader:
    def read(value: Payload, where: str) -> Any:
        if type(value) is not list or not (has_any_length or len(value) == len(items)):
            length = "" if has_any_length else f" of {len(items)} items"
            found = len(value) if type(value) is list else describe_type(value)
            raise VoteNo(f"{where or 'the payload'} must be a list{length}, not {found}")
        return tuple(items[at % len(items)](each, f"{where}[{at}]") for at, each in enumerate(value))

    return read


def _unwrap_new_type(kind: Any) -> Any:
    return _unwrap_new_type(kind.__supertype__) if isinstance(kind, typing.NewType) else kind


def _has_payload_class(kind: Any) -> bool:
    """Return whether an annotation names a dataclass, model or Struct, directly or inside a container."""
    kind = _unwrap_new_type(kind)
    if arguments := typing.get_args(kind):
        return any(map(_has_payload_class, arguments))
    return isinstance(kind, type) and (dataclasses.is_dataclass(kind) or is_model(kind) or is_struct(kind))


def _make_union_reader(members: list[tuple[Any, Reader]]) -> Reader:
    """Return a reader that uses the first member that accepts the value with all its fields.

    After a class has ignored a field, only other classes are tried: a dict would hide a misspelled name.
    """

    certain_types = _find_primitive_types([kind for kind, _ in members]) - {float}

    def read(value: Payload, where: str) -> Any:
        if type(value) in certain_types:
            return value
        refusals = []
        partial_matches: list[tuple[Any, list[Any]]] = []
        for kind, read_member in members:
            if partial_matches and not _has_payload_class(kind):
                continue
            try:
                made, ignored = ignored_keys.collect(read_member, value, where)
            except VoteNo as refused:
                refusals.append(refused)
                continue
            if not ignored:
                return made
            partial_matches.append((made, ignored))
        if not partial_matches:
            cause = next((each.__cause__ for each in refusals if each.__cause__), None)
            raise VoteNo("; or ".join(map(str, refusals))) from cause
        made, ignored = partial_matches[0]
        ignored_keys.record(ignored)
        return made

    return read


def _make_list_reader(item: Reader) -> Reader:
    def read(value: Payload, where: str) -> Any:
        if type(value) is not list:
            raise VoteNo(f"{where or 'the payload'} must be a list, not {describe_type(value)}")
        if isinstance(item, _DataclassReader) and len(value) >= rows.ROWS_MIN and item.accepts_as_they_are(value):
            return item.construct_all(value, where)
        return [item(each, f"{where}[{number}]") for number, each in enumerate(value)]

    return read


def _make_dict_reader(item: Reader) -> Reader:
    def read(value: Payload, where: str) -> Any:
        if type(value) is not dict:
            raise VoteNo(f"{where or 'the payload'} must be an object, not {describe_type(value)}")
        return {key: item(each, f"{where}[...]") for key, each in value.items()}  # a key is data

    return read


def _find_primitive_types(members: Sequence[Any]) -> frozenset[type]:
    """Return the types of the values that a union of primitives accepts, or nothing if it has another member.

    A float must also be finite.
    """
    if not all(each in _PRIMITIVE_CHECKS for each in members):
        return frozenset()
    return frozenset([*members, int] if float in members else members)


class _DataclassReader:
    """The reader of the dataclass ``kind``. Its fields are added afterwards, because the type may be recursive."""

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._readers: dict[str, Reader] = {}
        self._needed: list[str] = []
        self._primitive_types: dict[str, frozenset[type]] = {}

    def add_field(self, field: dataclasses.Field[Any], annotation: Any, read: Reader) -> None:
        self._readers[field.name] = read
        if field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING:
            self._needed.append(field.name)
        is_union = typing.get_origin(annotation) in (typing.Union, types.UnionType)
        members = typing.get_args(annotation) if is_union else [annotation]
        self._primitive_types[field.name] = _find_primitive_types(members)

    def __call__(self, value: Payload, where: str = "") -> Any:
        readers = self._readers
        inside = f"{where}." if where else ""
        if type(value) is not dict:
            raise VoteNo(
                f"{where or 'the payload'} must be an object with {', '.join(readers)}, not {describe_type(value)}"
            )
        for name in value:
            if name not in readers:
                raise VoteNo(f"there is no field {inside + show_name(name)!r}{did_you_mean(str(name), readers)}")
        for name in self._needed:
            if name not in value:
                raise VoteNo(f"the field {inside + name!r} is missing")
        parsed = {name: readers[name](each, inside + name) for name, each in value.items()}
        try:
            return self._kind(**parsed)
        except (ValueError, TypeError) as error:  # raised by its __post_init__
            raise self._make_refusal(error, where) from error

    def accepts_as_they_are(self, items: list[Payload]) -> bool:
        """Return whether all ``items`` are valid, and have only values that need no conversion.

        It checks one field of all items at a time, which is much faster than reading each item.
        """
        if set(map(type, items)) != {dict}:
            return False
        names = set(chain.from_iterable(items))
        if not names <= self._readers.keys():
            return False
        for name in names.union(self._needed):
            values = [item[name] for item in items if name in item]
            found = set(map(type, values))
            if not found <= self._primitive_types[name] or (name in self._needed and len(values) < len(items)):
                return False
            if float in found and not all(map(isfinite, [each for each in values if type(each) is float])):
                return False
        return True

    def construct_all(self, items: list[Payload], where: str) -> list[Any]:
        """Return an instance for each item of the list at ``where``, after ``accepts_as_they_are``."""
        made: list[Any] = []
        try:
            for item in items:
                made.append(self._kind(**item))
        except (ValueError, TypeError) as error:
            raise self._make_refusal(error, f"{where}[{len(made)}]") from error
        return made

    def _make_refusal(self, error: Exception, where: str) -> VoteNo:
        if type(error).__module__.startswith("pydantic_core") and hasattr(error, "errors"):
            reason = errors.describe_pydantic_error(error, unknown_fields.list_declared_names(self._kind))
            return VoteNo(f"{where}: {reason}" if where else reason)
        return VoteNo(f"{where or 'the payload'} is refused by {self._kind.__name__} with {type(error).__name__}")


def _make_dataclass_reader(kind: type, build: _Build) -> _DataclassReader:
    if kind in build.known:
        return build.known[kind]
    try:
        hints = typing.get_type_hints(kind)
    except NameError as error:
        raise _make_undefined_error(kind, error) from None
    reader = build.known[kind] = _DataclassReader(kind)
    for field in dataclasses.fields(kind):
        if field.init:
            annotation = hints[field.name]
            reader.add_field(field, annotation, _make_reader(annotation, f"{kind.__name__}.{field.name}", build))
    return reader

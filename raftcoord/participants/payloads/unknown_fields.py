"""Makes pydantic and msgspec refuse unknown fields at every level, although both ignore them by default.

The user's classes are not changed. A model is validated with a copy of its schema, so a ``before`` validator can still
consume a key, and a model that allows extra fields keeps them. The copy forbids unknown fields if that error is certain
to be reported; otherwise it records them (ignored_keys.py). msgspec has no such validators, so its payload is compared
with the declared types.
"""

import json
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

from raftcoord.errors import LocalProtocolError, did_you_mean
from raftcoord.participants.payloads import ignored_keys
from raftcoord.participants.payloads.errors import show_name
from raftcoord.participants.payloads.model_schemas import (
    Schema,
    build_validator,
    ignores_extras,
    list_alias_paths,
    list_schemas,
    rewrite_schema,
)
from raftcoord.types import Payload
from raftcoord.values import rows


class ModelValidator(NamedTuple):
    """The functions that convert Python values and JSON text to a model."""

    from_python: Callable[..., Any]
    from_json: Callable[[str], Any]


def make_strict_validator(kind: Any, *, is_nested: bool) -> ModelValidator:
    """Return a validator for the model ``kind`` that raises an error or records an IgnoredKey for an unknown field.

    With ``is_nested``, it always records, because a union in the enclosing dataclass would catch the error. Raises
    LocalProtocolError if there is no such validator.
    """
    from pydantic import BaseModel

    own = ModelValidator(kind.model_validate, kind.model_validate_json)
    schema = kind.__pydantic_core_schema__
    nodes = list(list_schemas(schema))
    lenient = _list_lenient_classes(kind)
    has_hidden_keys = any(_has_alias_path(node) or _is_table(node.get("cls")) for node in nodes)
    if not lenient and not has_hidden_keys:
        return own
    definer = next(base for base in kind.__mro__ if "model_validate" in vars(base))
    if definer is not BaseModel and definer.__module__ != "sqlmodel.main":
        _require_none(lenient, f"{kind.__name__} overrides model_validate", "")
        return own
    try:
        if not (is_nested or has_hidden_keys or any(map(_can_hide_error, nodes))):
            forbidding = build_validator(kind, rewrite_schema(schema, _forbid_extras))
            return ModelValidator(forbidding.validate_python, forbidding.validate_json)
        recording = ignored_keys.make_recording_validator(kind)
    except TypeError:
        _require_none(lenient, "this version of pydantic is too old", "upgrade pydantic, or ")
        return own
    if _is_table(kind):  # only its model_validate checks the types; model_validate_json accepts any value
        from_python = partial(_validate_and_check, own.from_python, recording.validate_python)
        return ModelValidator(from_python, lambda text: from_python(json.loads(text), strict=False))
    # A recording validator passes Python values on, and a strict model accepts text for a Decimal only in JSON.
    from_json = partial(_validate_and_check, own.from_json, partial(recording.validate_json, strict=False))
    return ModelValidator(recording.validate_python, from_json)


def _validate_and_check(validate: Callable[..., Any], check: Callable[..., Any], sent: Any, **options: Any) -> Any:
    made = validate(sent, **options)
    check(sent, **options)
    return made


def _require_none(lenient: list[str], why: str, other_remedy: str) -> None:
    if lenient:
        raise LocalProtocolError(
            f"a payload's unknown fields would be dropped by {', '.join(lenient)}, and raftcoord cannot detect them, "
            f'because {why}; {other_remedy}configure each of these classes with extra="forbid" or extra="allow"'
        ) from None


def _list_lenient_classes(kind: Any) -> list[str]:
    """Return the names of the classes in a model that ignore unknown fields."""
    names = set()
    unnamed = []

    def visit(node: Schema, config: Schema) -> Schema:
        if ignores_extras(node, config):
            unnamed.append(node)
        if unnamed and node["type"] in ("dataclass", "model", "typed-dict"):  # a class follows its fields
            names.add(node.get("cls", kind).__name__)
            unnamed.clear()
        return node

    rewrite_schema(kind.__pydantic_core_schema__, visit)
    return sorted(names)


def _forbid_extras(node: Schema, config: Schema) -> Schema:
    return node | {"extra_behavior": "forbid"} if ignores_extras(node, config) else node


def _can_hide_error(node: Schema) -> bool:
    """Return whether a schema can catch an error, or has an ``__init__``, which calls the class's own validator."""
    catches = node["type"] in ("function-wrap", "union") or node.get("on_error", "raise") != "raise"
    return catches or bool(node.get("custom_init"))


def _has_alias_path(node: Schema) -> bool:
    return any(len(path) > 1 for path in list_alias_paths(node))


def _is_table(kind: Any) -> bool:
    """Return whether ``kind`` is a SQLModel table, whose ``__init__`` ignores unknown fields in any configuration."""
    return bool(getattr(kind, "model_config", {}).get("table"))


def list_declared_names(kind: Any) -> set[str]:
    """Return the names of the classes, fields and aliases in a pydantic class, at every level."""
    names: set[str] = set()
    for node in list_schemas(getattr(kind, "__pydantic_core_schema__", None)):
        fields = node.get("fields")
        declared = [
            getattr(node.get("cls"), "__name__", None),
            node.get("name"),
            node.get("validation_alias"),
            list(fields) if isinstance(fields, dict) else None,
        ]
        names.update(_list_texts(declared))
    return names


def _list_texts(value: object) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list):
        for each in value:
            yield from _list_texts(each)


def list_ignored_fields(info: Any, sent: Payload, path: str = "$") -> Iterator[str]:
    """Describe each part of ``sent`` that msgspec has ignored. ``info`` is the result of ``inspect.type_info``."""
    if not isinstance(sent, dict | list):
        return
    from msgspec import inspect

    match info, sent:
        case inspect.Metadata(), _:
            yield from list_ignored_fields(info.type, sent, path)
        case inspect.UnionType(), _:  # msgspec allows only unions in which one member matches the shape and the tag
            for member in info.types:
                yield from list_ignored_fields(member, sent, path)
        case inspect.StructType(array_like=True), list():
            if info.tag is None or sent[:1] == [info.tag]:
                yield from _list_in_array(info.fields, sent if info.tag is None else sent[1:], path)
        case inspect.StructType(array_like=False), dict():
            if info.tag is None or sent.get(info.tag_field, info.tag) == info.tag:
                untagged = {key: each for key, each in sent.items() if key != info.tag_field}
                yield from _list_in_object(info.fields, untagged, path)
        case ((inspect.DataclassType() | inspect.TypedDictType()), dict()):
            yield from _list_in_object(info.fields, sent, path)
        case inspect.NamedTupleType(), list():
            yield from _list_in_array(info.fields, sent, path)
        case inspect.DictType(), dict():
            for each in sent.values():
                yield from list_ignored_fields(info.value_type, each, f"{path}[...]")
        case inspect.CollectionType(), list() if not _has_only_known_keys(info.item_type, sent):
            for at, each in enumerate(sent):
                yield from list_ignored_fields(info.item_type, each, f"{path}[{at}]")
        case inspect.TupleType(), list():
            for at, (item_type, each) in enumerate(zip(info.item_types, sent, strict=False)):
                yield from list_ignored_fields(item_type, each, f"{path}[{at}]")


def _has_only_known_keys(info: Any, items: list[Payload]) -> bool:
    """Return whether ``items`` are objects of the type ``info`` in which nothing can be ignored. False if unsure."""
    from msgspec import inspect

    if len(items) < rows.ROWS_MIN or set(map(type, items)) != {dict}:
        return False
    if not isinstance(info, inspect.StructType | inspect.DataclassType):
        return False
    known = {field.encode_name for field in info.fields if not _may_have_fields(field.type)}
    if isinstance(info, inspect.StructType) and info.tag_field is not None:
        known.add(info.tag_field)
    return known.issuperset(chain.from_iterable(items))


def _may_have_fields(info: Any) -> bool:
    """Return whether a value of the type ``info`` can be or contain an instance of a class with fields."""
    from msgspec import inspect

    match info:
        case inspect.Metadata():
            return _may_have_fields(info.type)
        case inspect.UnionType():
            return any(map(_may_have_fields, info.types))
        case inspect.CollectionType():
            return _may_have_fields(info.item_type)
    return hasattr(info, "fields") or isinstance(info, inspect.DictType | inspect.TupleType)


def _list_in_object(fields: tuple[Any, ...], sent: dict[str, Payload], path: str) -> Iterator[str]:
    types = {field.encode_name: field.type for field in fields}
    for name, each in sent.items():
        if name in types:
            yield from list_ignored_fields(types[name], each, f"{path}.{name}")
        else:
            yield f"Object contains unknown field `{show_name(name)}` - at `{path}`{did_you_mean(str(name), types)}"


def _list_in_array(fields: tuple[Any, ...], sent: list[Payload], path: str) -> Iterator[str]:
    if len(sent) > len(fields):
        yield f"Array has more items than its class has fields - at `{path}`"
    for field, each in zip(fields, sent, strict=False):
        yield from list_ignored_fields(field.type, each, f"{path}.{field.encode_name}")

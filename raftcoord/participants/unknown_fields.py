"""Makes pydantic and msgspec refuse unknown fields at every level, although both ignore them by default.

The user's classes are not changed. A model is validated with a copy of its schema, so a ``before`` validator can still
consume a key, and a model that allows extra fields keeps them. msgspec has no such validators, so its payload is
compared with the declared types.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from raftcoord.errors import LocalProtocolError, did_you_mean
from raftcoord.participants.invalid_payloads import show_name
from raftcoord.types import Payload

_OBJECT_SCHEMAS: Final = ("dataclass-args", "model-fields", "typed-dict")
_USER_DATA_KEYS: Final = ("config", "custom_error_context", "default", "expected", "members", "metadata")
"""The keys of a schema whose values are not schemas."""


class ModelValidator(NamedTuple):
    """The functions that convert Python values and JSON text to a model."""

    from_python: Callable[..., Any]
    from_json: Callable[[str], Any]


def make_strict_validator(kind: Any) -> ModelValidator:
    """Return a validator for the model ``kind`` that drops no field. Raises LocalProtocolError if there is none."""
    from pydantic import BaseModel
    from pydantic_core import SchemaValidator

    lenient: list[str] = []
    schema = _forbid_extras(kind.__pydantic_core_schema__, {}, kind.__name__, lenient)
    if not lenient:
        return ModelValidator(kind.model_validate, kind.model_validate_json)
    if getattr(kind.model_validate, "__func__", None) is not vars(BaseModel)["model_validate"].__func__:
        raise _make_lenient_error(lenient, f"{kind.__name__} overrides model_validate")
    config = None
    for node in _list_schemas(schema):
        if node.get("cls") is kind:
            config = node.get("config")
        if node.get("custom_init"):  # that method calls the class's own validator
            inside: list[str] = []
            _forbid_extras(node["cls"].__pydantic_core_schema__, {}, node["cls"].__name__, inside)
            if inside:
                raise _make_lenient_error(inside, f"{node['cls'].__name__} defines __init__")
    try:
        validator = SchemaValidator(schema, config, _use_prebuilt=False)  # by default, each class's own one is reused
    except TypeError:
        raise _make_lenient_error(lenient, "this version of pydantic is too old") from None
    return ModelValidator(validator.validate_python, validator.validate_json)


def _make_lenient_error(names: list[str], why: str) -> LocalProtocolError:
    return LocalProtocolError(
        f"a payload's unknown fields would be dropped by {', '.join(sorted(set(names)))}, and raftcoord cannot detect "
        f'them, because {why}; configure each of these classes with extra="forbid" or extra="allow"'
    )


def _forbid_extras(node: Any, config: dict[str, Any], owner: str, lenient: list[str]) -> Any:
    """Return a copy of a part of a core schema. Append the name of each class that ignored extras to ``lenient``."""
    if type(node) in (list, tuple):
        return type(node)(_forbid_extras(each, config, owner, lenient) for each in node)
    if not isinstance(node, dict):
        return node
    if not _is_schema(node):
        return {key: _forbid_extras(each, config, owner, lenient) for key, each in node.items()}
    config = node.get("config", config)
    owner = getattr(node.get("cls"), "__name__", owner)
    copy = {
        key: each if key in _USER_DATA_KEYS else _forbid_extras(each, config, owner, lenient)
        for key, each in node.items()
    }
    behavior = node.get("extra_behavior") or config.get("extra_fields_behavior")
    if node["type"] in _OBJECT_SCHEMAS and behavior not in ("allow", "forbid"):
        copy["extra_behavior"] = "forbid"
        lenient.append(owner)
    return copy


def _is_schema(node: dict[Any, Any]) -> bool:
    """Return False for a dict of fields or of a union's choices, even if one of them is named "type"."""
    return isinstance(node.get("type"), str)


def _list_schemas(node: Any) -> Iterator[dict[str, Any]]:
    if isinstance(node, dict):
        if _is_schema(node):
            yield node
        node = [each for key, each in node.items() if not _is_schema(node) or key not in _USER_DATA_KEYS]
    if isinstance(node, list | tuple):
        for each in node:
            yield from _list_schemas(each)


def list_declared_names(kind: Any) -> set[str]:
    """Return the names of the classes, fields and aliases in a pydantic class, at every level."""
    names: set[str] = set()
    for node in _list_schemas(getattr(kind, "__pydantic_core_schema__", None)):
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
    from msgspec import inspect

    if not isinstance(sent, dict | list):
        return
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
        case inspect.CollectionType(), list():
            for at, each in enumerate(sent):
                yield from list_ignored_fields(info.item_type, each, f"{path}[{at}]")
        case inspect.TupleType(), list():
            for at, (item_type, each) in enumerate(zip(info.item_types, sent, strict=False)):
                yield from list_ignored_fields(item_type, each, f"{path}[{at}]")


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

"""Recognises the payload classes whose instances can be built without running any of the user's code.

Nobody can observe when such a payload is validated, so that can happen before the previous request has committed
(sql/queues.py). Anything that is not known to be harmless counts as the user's code.
"""

import dataclasses
import types
import typing
from datetime import date, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any, Final
from uuid import UUID

from raftcoord.participants.payloads.model_schemas import Schema, list_schemas
from raftcoord.values.plain import is_model

_LEAVES: Final = (str, int, float, bool, bytes, type(None), Decimal, UUID, datetime, date, time, Any, ...)
_CONTAINERS: Final = (list, tuple, dict, typing.Union, types.UnionType)
_FACTORIES: Final = (None, dataclasses.MISSING, list, tuple, dict)
_HOOKS: Final = (
    "__new__",
    "__init__",
    "__post_init__",
    "__setattr__",
    "__getattr__",
    "__getattribute__",
    "__del__",
    "_missing_",
    "model_validate",
    "model_validate_json",
)
_LEAF_SCHEMAS: Final = ("str", "int", "float", "bool", "bytes", "none", "decimal", "uuid", "datetime", "date", "any")
_OTHER_SCHEMAS: Final = ("literal", "enum", "list", "tuple", "dict", "nullable", "union", "default")
_MODEL_SCHEMAS: Final = ("model", "model-fields", "model-field", "definitions", "definition-ref")
_LIBRARIES: Final = ("builtins", "enum", "pydantic.main")


def is_passive(kind: Any, outer: tuple[type, ...] = ()) -> bool:
    """Return whether a value of the type ``kind`` is validated only by raftcoord, Python and pydantic."""
    origin = typing.get_origin(kind)
    if kind in _LEAVES or kind in outer or origin is typing.Literal:
        return True
    if origin in _CONTAINERS:
        return all(is_passive(each, outer) for each in typing.get_args(kind))
    if not isinstance(kind, type) or _has_hooks(kind):
        return False
    if is_model(kind):
        return all(map(_is_passive_schema, list_schemas(typing.cast("Any", kind).__pydantic_core_schema__)))
    if not dataclasses.is_dataclass(kind) or type(kind) is not type:
        return issubclass(kind, Enum)
    hints = typing.get_type_hints(kind)
    return all(
        each.default_factory in _FACTORIES
        and not _is_descriptor(kind, each.name)
        and (not each.init or is_passive(hints[each.name], (*outer, kind)))  # otherwise, it keeps its default
        for each in dataclasses.fields(kind)
    )


def _has_hooks(kind: type) -> bool:
    own_classes = [each for each in kind.__mro__ if each.__module__ not in _LIBRARIES]
    hooks = [vars(each)[name] for each in own_classes for name in _HOOKS if name in vars(each)]
    return not all(map(_is_generated, hooks))


def _is_generated(method: Any) -> bool:
    """Return whether ``dataclass`` or ``Enum`` has added the method."""
    name = getattr(getattr(method, "__code__", None), "co_qualname", "")
    return name.startswith("__create_fn__.") or method is Enum.__new__


def _is_descriptor(kind: type, name: str) -> bool:
    values = [vars(each)[name] for each in kind.__mro__ if name in vars(each)]
    return any(hasattr(each, "__set__") and not isinstance(each, types.MemberDescriptorType) for each in values)


def _is_passive_schema(schema: Schema) -> bool:
    return (
        schema["type"] in (*_LEAF_SCHEMAS, *_OTHER_SCHEMAS, *_MODEL_SCHEMAS)
        and schema.get("default_factory") in _FACTORIES
        and not schema.get("post_init")
        and not ("cls" in schema and _has_hooks(schema["cls"]))
    )

"""Reads and copies the core schemas of pydantic models. The user's classes are not changed."""

from collections.abc import Callable, Iterator
from typing import Any, Final

Schema = dict[str, Any]

OBJECT_SCHEMAS: Final = ("dataclass-args", "model-fields", "typed-dict")
_OTHER_KEYS: Final = ("config", "custom_error_context", "default", "expected", "members", "metadata", "serialization")
"""The keys of a schema whose values are not schemas for validation."""


def rewrite_schema(node: Any, change: Callable[[Schema, Schema], Schema], config: Schema | None = None) -> Any:
    """Return a copy of ``node`` in which each schema is replaced with ``change(schema, config)``, innermost first."""
    if type(node) in (list, tuple):
        return type(node)(rewrite_schema(each, change, config) for each in node)
    if not isinstance(node, dict):
        return node
    if not _is_schema(node):
        return {key: rewrite_schema(each, change, config) for key, each in node.items()}
    config = node.get("config", config)
    copy = {key: each if key in _OTHER_KEYS else rewrite_schema(each, change, config) for key, each in node.items()}
    return change(copy, config or {})


def list_schemas(node: Any) -> Iterator[Schema]:
    if isinstance(node, dict):
        if _is_schema(node):
            yield node
        node = [each for key, each in node.items() if not _is_schema(node) or key not in _OTHER_KEYS]
    if isinstance(node, list | tuple):
        for each in node:
            yield from list_schemas(each)


def _is_schema(node: dict[Any, Any]) -> bool:
    """Return False for a dict of fields or of a union's choices, even if one of them is named "type"."""
    return isinstance(node.get("type"), str)


def ignores_extras(node: Schema, config: Schema) -> bool:
    behavior = node.get("extra_behavior") or config.get("extra_fields_behavior")
    return node["type"] in OBJECT_SCHEMAS and behavior not in ("allow", "forbid")


def list_field_paths(node: Schema, config: Schema) -> list[list[tuple[Any, ...]]]:
    """Return, for each field of an object's schema, the paths at which pydantic looks for its value, in order."""
    fields = node["fields"] if isinstance(node["fields"], dict) else {each["name"]: each for each in node["fields"]}
    found = []
    for name, field in fields.items():
        paths = list_alias_paths(field) if config.get("validate_by_alias", True) else []
        if not paths or config.get("validate_by_name"):
            paths.append((name,))
        if field.get("init", True):
            found.append(paths)
    return found


def list_alias_paths(field: Schema) -> list[tuple[Any, ...]]:
    alias = field.get("validation_alias")
    if not isinstance(alias, list):
        return [] if alias is None else [(alias,)]
    return [tuple(each) for each in alias] if isinstance(alias[0], list) else [tuple(alias)]


def build_validator(kind: Any, schema: Schema) -> Any:
    """Return a SchemaValidator for a copy of the schema of ``kind``. Raises TypeError if pydantic is too old."""
    from pydantic_core import SchemaValidator

    configs = (node.get("config") for node in list_schemas(kind.__pydantic_core_schema__) if node.get("cls") is kind)
    return SchemaValidator(schema, next(configs, None), _use_prebuilt=False)  # by default, each class's own is reused

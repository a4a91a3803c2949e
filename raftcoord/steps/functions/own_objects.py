"""Represents raftcoord's own objects among the values that a step or task has captured.

Their private state differs between processes and between releases, so it must not become part of a job's identity. An
object is represented by the result of its method ``_get_job_hash_parts``, or else by its public attributes. The
attributes that the application has added count too. Jobs store a hash of these, so that result is a stored format.
"""

import dis
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import CodeType, FunctionType
from typing import Any, Final

from raftcoord.values.subclasses import get_attributes

ALWAYS_USED: Final = ("<cluster>", "<store>")
"""The parts of an identity that count as used, whatever the function's code names. A deploy does not change them."""


def is_own(value: Any) -> bool:
    """Return whether ``value`` is a function or class of raftcoord, or an instance of such a class or a subclass."""
    kind = type(value)
    if kind is FunctionType:  # a wrapper has the ``__module__`` of the function that it wraps
        return _is_own_module(value.__globals__.get("__name__"))
    if issubclass(kind, type):
        return _is_own_module(value.__module__)
    return any(_is_own_module(base.__module__) for base in kind.__mro__)


def get_public_name(value: Any) -> str:
    """Return the name that identifies an own function, class or instance, or "" if a release may change it.

    An instance has a name only if it belongs to a subclass that the application has defined.
    """
    if type(value) is FunctionType or issubclass(type(value), type):
        is_private = value.__name__.startswith("_") or "<locals>" in value.__qualname__
        return "" if is_private else str(value.__name__)
    return "" if is_own(type(value)) else type(value).__qualname__


def get_parts(value: Any, *, with_public: bool) -> dict[str, Any]:
    """Return the values that represent an own function or instance, keyed by name.

    With ``with_public``, the public attributes are included even if the object has ``_get_job_hash_parts``.
    """
    kind: Any = type(value)
    attributes = get_attributes(value)
    if kind is FunctionType:
        return {"function": attributes["__wrapped__"]} if "__wrapped__" in attributes else {}
    if issubclass(kind, tuple):
        attributes |= zip(getattr(kind, "_fields", ()), value, strict=False)
    parts: dict[str, Any] = {}
    if with_public or not hasattr(kind, "_get_job_hash_parts"):
        parts |= {name: each for name, each in attributes.items() if not name.startswith("_")}
    if hasattr(kind, "_get_job_hash_parts") or any(base is not object and not is_own(base) for base in kind.__mro__):
        own_names = _list_own_attributes(kind)
        parts |= {name: each for name, each in attributes.items() if name not in own_names}
    with suppress(AttributeError):  # the method is missing, or the object is still being initialized
        parts |= kind._get_job_hash_parts(value)
    return parts


def _is_own_module(name: object) -> bool:
    """Return whether a module belongs to the library. The tools are applications that define their own steps."""
    return str(name).startswith("raftcoord.") and not str(name).startswith("raftcoord.tools.")


@cache
def _list_own_attributes(kind: type) -> frozenset[str]:
    """Return the attributes that raftcoord's classes among the bases of ``kind`` declare or assign."""
    names: set[str] = set()
    for base in filter(is_own, kind.__mro__):
        names |= {*vars(base), *get_annotations(base, format=Format.FORWARDREF)}
        for member in vars(base).values():
            function = member.__func__ if type(member) is classmethod else member
            if type(function) is FunctionType:
                names.update(_iter_assigned_attributes(function.__code__))
    return frozenset(names)


def _iter_assigned_attributes(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "STORE_ATTR":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):
            yield from _iter_assigned_attributes(instruction.argval)

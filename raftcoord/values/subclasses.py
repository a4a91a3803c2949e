"""Extracts and restores the state of objects whose class derives from a built-in type, such as dict.

Only the built-in type's methods are called, because the subclass's overrides could return different values.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from types import MemberDescriptorType
from typing import Any, Final

from raftcoord.values.modules import get_namespace
from raftcoord.values.plain import cache_by_class

_CONTENT_GETTERS: Final[dict[type, Callable[[Any], Any]]] = {
    OrderedDict: lambda value: dict(OrderedDict.items(value)),
    defaultdict: lambda value: dict(dict.items(value)),
    dict: lambda value: dict(dict.items(value)),
    list: list.copy,
    set: lambda value: set(set.__iter__(value)),
    frozenset: lambda value: frozenset(frozenset.__iter__(value)),
    tuple: lambda value: tuple(tuple.__iter__(value)),
    str: str.__str__,
    int: int.__int__,
    float: float.__float__,
    bytes: bytes.__bytes__,
    bytearray: lambda value: bytes(memoryview(value)),
    Decimal: Decimal,
}

FACTORIES: Final[dict[str, type]] = {kind.__name__: kind for kind in _CONTENT_GETTERS}
"""The defaultdict factories that can be stored, keyed by name."""


class AttributeDict(dict[Any, Any]):
    """A dict whose items can be read as attributes.

    It stands in for a similar dict subclass, such as an SDK's response, when that class cannot be restored.
    """

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"the stored dict has no item {name!r}") from None


@cache_by_class
def find_builtin_base(kind: type) -> Any:
    """Return the built-in type from which instances of ``kind`` can be rebuilt, or None."""
    if issubclass(kind, Enum) or hasattr(kind, "__del__"):
        return None
    base: Any = next((each for each in _CONTENT_GETTERS if issubclass(kind, each)), None)
    try:
        if base:
            base.__new__(kind)
    except TypeError:  # the class is written in C, and has its own state
        return None
    return base


def get_content(value: object) -> Any:
    """Return the contents of ``value`` as a plain built-in value, such as a dict for any dict subclass."""
    return _CONTENT_GETTERS[find_builtin_base(type(value))](value)


def get_attributes(value: object) -> dict[str, Any]:
    """Return an object's ``__dict__`` and slot attributes without calling any of its methods."""
    found = dict(get_namespace(value))
    for kind in type(value).__mro__:
        if "__slots__" in vars(kind):
            for name, slot in list(vars(kind).items()):
                if type(slot) is MemberDescriptorType:
                    with suppress(AttributeError):  # the slot is empty
                        found[name] = slot.__get__(value)
    return found


def get_state(value: object) -> dict[str, Any] | None:
    """Return the attributes of ``value``, including a defaultdict's factory.

    Return None for a dict that uses the ``self.__dict__ = self`` idiom.
    """
    if get_namespace(value) is value:
        return None
    factory = {"default_factory": value.default_factory} if isinstance(value, defaultdict) else {}
    return get_attributes(value) | factory


def has_attribute_access(value: object) -> bool:
    """Return whether ``value`` is a dict whose items can be read as attributes."""
    return isinstance(value, dict) and (
        hasattr(type(value), "__getattr__") or any(name in value for name in get_namespace(value))
    )


def rebuild(kind: type, content: Any, state: dict[str, Any] | None) -> Any:
    """Rebuild an instance of ``kind`` from the results of ``get_content`` and ``get_state``."""
    base = find_builtin_base(kind)
    made = base.__new__(kind, content)
    if issubclass(base, dict):
        for key, each in content.items():
            base.__setitem__(made, key, each)
    elif base in (list, set, bytearray):
        base.__init__(made, content)
    for name, each in ({"__dict__": made} if state is None else state).items():
        object.__setattr__(made, name, each)
    return made

"""Describes a function, so that a worker can check that it has the one that a job was scheduled with.

A name is not enough. Two programs can use the same name, and one ``def`` in a factory creates a function for each
account. So a job also stores a Source: the module, and hashes of the values that the function has captured.
"""

from __future__ import annotations

import inspect
import json
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import islice
from logging import Logger
from pathlib import PurePath
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

from raftcoord.api import modules
from raftcoord.api.subclasses import attributes_of, base_of, content_of

_DEPTH_MAX: Final = 6
_VALUES_MAX: Final = 2_000
"""A captured object can refer to the whole application. Only the nearest values are read."""
_USED_MAX: Final = 16


class Source(NamedTuple):
    """The column ``source`` of a job. The names of the fields are stored."""

    module: str = ""
    function: str = ""
    code: str = ""
    """A hash of the names and constants in the code."""
    captured: str = ""
    """A hash of the plain values that can be reached from the closure, defaults, bound object or partial."""
    used: dict[str, str] | None = None
    """A hash of each captured value that the code names, such as ``account`` or ``self.account``."""
    has_others: bool = False
    """The process has another definition with this name."""
    has_twin: bool = False
    """Another definition has the same ``used``, so only ``captured`` identifies this one."""
    is_named: bool = False
    is_script: bool = False
    is_strict: bool = False

    @classmethod
    def of(cls, function: Callable[..., Any], *, is_named: bool, is_strict: bool) -> Self:
        inner = innermost(function)
        code = _code_of(function)
        words = set(_words(code)) - {inner.__doc__} if code else set()
        used = {path: _hash(text, 3) for path, text in islice(_plain_values(_used(function), words), _USED_MAX)}
        captured = sorted(_plain_values(_parts(function), None))
        module = str(getattr(inner, "__module__", ""))
        return cls(
            module=modules.importable(module),
            function=inner.__qualname__,
            code=_hash(sorted(map(repr, words)), 4),
            captured=_hash((captured, sorted(used.items())), 8) if captured or used else "",
            used=used or None,
            is_named=is_named,
            is_script=module in modules.MAIN,
            is_strict=is_strict,
        )

    @classmethod
    def parse(cls, text: str) -> Self:
        """Ignores the fields of later releases. A damaged text gives a Source that matches no function."""
        try:
            fields = {name: each for name, each in json.loads(text).items() if name in cls._fields}
        except (AttributeError, ValueError):
            return cls()
        return cls(**fields) if all(type(each) is _TYPES[name] for name, each in fields.items()) else cls()

    @property
    def text(self) -> str:
        return json.dumps({name: each for name, each in self._asdict().items() if each}, separators=(",", ":"))

    def changed_in(self, current: Source) -> list[str]:
        """The names of the used values that differ in ``current``."""
        return [name for name, each in (self.used or {}).items() if (current.used or {}).get(name, each) != each]

    def is_same_program(self, current: Source, name: str) -> bool:
        """Whether ``current`` can be this function, named ``name``, possibly after a move to another module."""
        if self.module == current.module or (self.is_named and current.is_named):
            return True
        if self.is_script and current.is_script and self.code == current.code:
            return True
        for script, other in ((self, current), (current, self)):
            if script.is_script and other.module.endswith(f".{script.module}"):  # python shop/billing.py
                return True
        if modules.is_loaded(self.module) and "." not in self.function:  # a factory may not have been called
            return True
        if path := modules.path_of(self.module):
            return not any(modules.may_define(path, each) for each in {name, self.function.rpartition(".")[2]})
        return self.code == current.code or modules.path_of(self.module.rpartition(".")[0]) is not None


_TYPES: Final = {name: type(each) for name, each in Source(used={})._asdict().items()}


def innermost(function: Any) -> Any:
    """The function inside any partials, or the class of a callable object."""
    while isinstance(function, partial):
        function = function.func
    return function if hasattr(function, "__qualname__") else type(function)


def are_interchangeable(one: Any, other: Any, depth: int = 0) -> bool:
    """Whether two functions have the same code, and have captured the same objects or equal plain values."""
    if one is other:
        return True
    if depth == 0 and _globals_of(one) is not _globals_of(other):  # the module was imported twice
        return True
    kind = type(one)
    if kind is not type(other):
        return False
    if (text := _plain_text(one)) is not None:
        return text == _plain_text(other)
    if kind is FunctionType and one.__code__ != other.__code__:
        return False
    is_frozen = getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)
    if depth == _DEPTH_MAX or not (is_frozen or kind in (FunctionType, MethodType, partial, tuple)):
        return False
    ours, theirs = _parts(one), _parts(other)
    return ours.keys() == theirs.keys() and all(are_interchangeable(ours[at], theirs[at], depth + 1) for at in ours)


def _python_function(function: Any) -> Any:
    inner = innermost(function)
    return inspect.unwrap(inner.__call__ if isinstance(inner, type) else inner)


def _code_of(function: Any) -> CodeType | None:
    return getattr(_python_function(function), "__code__", None)


def _globals_of(function: Any) -> object:
    return getattr(_python_function(function), "__globals__", None)


def _words(code: CodeType) -> Iterator[object]:
    """The names and constants in ``code``. Its bytecode would differ between versions of Python."""
    yield from code.co_names
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield from _words(each)
        elif each is not None and not isinstance(each, frozenset | slice):  # these have no stable text, or no hash
            yield each


def _used(function: Any) -> dict[str, Any]:
    """The values that a factory gave to ``function``.

    Settings of decorators and defaults of top-level functions are left out, because deploys change them.
    """
    if isinstance(function, partial):
        return _used(function.func) | {str(at): each for at, each in enumerate(function.args)} | function.keywords
    if isinstance(function, MethodType):
        return _used(function.__func__) | {"self": function.__self__}
    if hasattr(function, "__wrapped__"):
        return _used(function.__wrapped__)
    if isinstance(function, FunctionType):
        return _parts(function) if "<locals>" in function.__code__.co_qualname else {}
    return {"self": function}


def _parts(value: Any) -> dict[str, Any]:
    """The values that ``value`` refers to. It avoids ``isinstance`` and ``getattr``, which would load a lazy proxy."""
    kind = type(value)
    if kind is FunctionType:
        code = value.__code__
        names = reversed(code.co_varnames[: code.co_argcount])
        parts = dict(zip(names, reversed(value.__defaults__ or ()), strict=False)) | (value.__kwdefaults__ or {})
        for name, cell in zip(code.co_freevars, value.__closure__ or (), strict=True):
            with suppress(ValueError):  # the variable is assigned later
                parts[name] = cell.cell_contents
        return parts
    if kind is MethodType:
        return {"self": value.__self__, "function": value.__func__}
    if issubclass(kind, partial):
        return {"<function>": value.func, "<args>": value.args, **value.keywords}
    if issubclass(kind, dict):
        items = list(islice(dict.items(value), _VALUES_MAX))
        return {key if type(key) is str else str(_plain_text(key)): each for key, each in items}
    if issubclass(kind, list | tuple) and base_of(kind):
        names = getattr(kind, "_fields", map(str, range(_VALUES_MAX)))
        return dict(zip(names, content_of(value), strict=False))
    return {} if issubclass(kind, Logger) else attributes_of(value)


def _plain_values(roots: dict[str, Any], words: set[object] | None) -> Iterator[tuple[str, str]]:
    """The path and text of each plain value, nearest first. ``words``: follow only these attributes and keys."""
    queue = deque((name, each, 1) for name, each in roots.items())
    seen: dict[int, object] = {}
    room = _VALUES_MAX
    while queue:
        path, value, depth = queue.popleft()
        if (text := _plain_text(value)) is not None:
            yield path, text
        elif id(value) not in seen:
            seen[id(value)] = value
            if words is None:
                yield path, (value if type(value) is FunctionType else type(value)).__qualname__
            if depth < _DEPTH_MAX and room:
                parts = [each for each in _parts(value).items() if words is None or each[0] in words][:room]
                room -= len(parts)
                queue.extend((f"{path}.{name}", each, depth + 1) for name, each in parts)


def _plain_text(value: Any, *, is_item: bool = False) -> str | None:
    """A text for a plain value that is the same in every process; None for other values."""
    kind = type(value)
    if value is None or issubclass(kind, bool | UUID | PurePath | date | timedelta):
        return str(value)
    if issubclass(kind, Enum):
        return f"{kind.__name__}.{value.name}"
    if issubclass(kind, str | bytes | int | float | Decimal) and base_of(kind):
        return hex(value) if issubclass(kind, int) else repr(content_of(value))
    if issubclass(kind, type):
        return str(value.__qualname__)
    if issubclass(kind, ModuleType):
        return str(modules.namespace(value).get("__name__"))
    if kind in (tuple, frozenset) and not is_item:
        texts = [_plain_text(each, is_item=True) for each in value]
        return None if None in texts else repr(texts if kind is tuple else sorted(map(str, texts)))
    return None


def _hash(value: object, size: int) -> str:
    return blake2b(ascii(value).encode(), digest_size=size).hexdigest()

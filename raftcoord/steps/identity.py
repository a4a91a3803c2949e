"""Describes a function, so that a worker can check that it has the one that a job was scheduled with.

A name is not enough. Two programs can use the same name, and one ``def`` in a factory creates a function for each
account. So a job also stores a Source: the module, and hashes of the values that the function has captured.
"""

from __future__ import annotations

import inspect
import json
import re
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property, partial
from hashlib import blake2b
from itertools import islice
from logging import Logger
from pathlib import PurePath
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple, Self
from uuid import UUID

from raftcoord.api import modules
from raftcoord.api.subclasses import attributes_of, base_of, content_of

_DEPTH_MAX: Final = 6
_HELPER_DEPTH_MAX: Final = 2
_VALUES_MAX: Final = 2_000
"""A captured object can refer to the whole application. Only the nearest values are read."""
_USED_MAX: Final = 16
_CREDENTIAL: Final = re.compile(
    r"(api|access|private|signing|\b)_?keys?\b|secret|token|passw|credential", re.IGNORECASE
)
"""The names of values that a deploy may rotate."""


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
        """The source without the captured values, which ``Captures`` adds."""
        inner = innermost(function)
        module = str(getattr(inner, "__module__", ""))
        return cls(
            module=modules.importable(module),
            function=inner.__qualname__,
            code=_hash(sorted(map(repr, _words_of(function))), 4),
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


class Decorated:
    """A step or task. If a function captures one, only its ``function`` is compared."""

    function: Callable[..., Any]


class Captures:
    """The values that a function, its undo and its lookup have captured. Each is read once, because objects change."""

    def __init__(self) -> None:
        self._hashes: set[str] = set()
        self._used: dict[str, str] = {}
        self._unassigned: dict[tuple[str, str], tuple[CellType, Callable[..., Any]]] = {}

    def add(self, function: Callable[..., Any], role: str = "") -> None:
        """``role``: "undo", "lookup", or "" for the function itself."""
        used = {name: each if _CREDENTIAL.search(name) else _frozen(each) for name, each in _used(function).items()}
        self._read(function, role, _parts(function), used)
        if type(inner := _python_function(function)) is FunctionType:
            assigned = _parts(inner)
            for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
                if name not in assigned:
                    self._unassigned[role, name] = cell, function

    def read_assigned(self) -> bool:
        """Read the variables that had no value when the decorator ran. Returns whether there was a new one."""
        has_read = False
        for (role, name), (cell, function) in self._unassigned.copy().items():
            try:
                roots = {name: cell.cell_contents}
            except ValueError:
                continue
            self._read(function, role or "later", roots, roots)
            self._unassigned.pop((role, name), None)
            has_read = True
        return has_read

    def added_to(self, source: Source) -> Source:
        captured = _hash(sorted(self._hashes), 8) if self._hashes else ""
        return source._replace(captured=captured, used=self._used.copy() or None)

    def _read(self, function: Callable[..., Any], role: str, parts: dict[str, Any], used: dict[str, Any]) -> None:
        named = {} if role else dict(_plain_values(used, _words_of(function)))
        for path, text in _plain_values(used, _words_with_helpers(function), with_properties=True):
            if not _CREDENTIAL.search(path.rpartition(".")[2]):
                named.setdefault(path, text)
        nearest = list(islice(named.items(), _USED_MAX))
        for path, text in nearest:
            if self._used.setdefault(path, short := _hash(text, 3)) != short:
                self._used[f"{role}.{path}"] = short
        # One hash for each variable, so that a new lookup with the step's variables changes nothing.
        by_variable: dict[str, set[tuple[str, str]]] = {}
        for path, text in (*_plain_values(parts, None), *nearest):
            by_variable.setdefault(path.partition(".")[0], set()).add((path, text))
        self._hashes.update([_hash(sorted(each), 8) for each in by_variable.values()])


def used_hash(function: Callable[..., Any]) -> str:
    """A hash of the captured values that the code of ``function`` names."""
    return _hash(sorted(_plain_values(_used(function), _words_of(function))), 4)


def wrapped_names(function: Any, depth: int = 0) -> set[str]:
    """The top-level functions and methods that a local function has captured, directly or through other wrappers."""
    if type(function) is not FunctionType or depth == _DEPTH_MAX:
        return set()
    if "<locals>" not in function.__qualname__:
        return {function.__qualname__}
    return {name for each in _parts(function).values() for name in wrapped_names(each, depth + 1)}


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
    if kind is not type(other) or issubclass(kind, type):
        return False
    if (text := _plain_text(one)) is not None:
        return text == _plain_text(other)
    if kind is FunctionType and one.__code__ != other.__code__:
        return False
    if depth == _DEPTH_MAX or not (_is_frozen(kind) or kind in (FunctionType, MethodType, partial, tuple)):
        return False
    ours, theirs = _parts(one), _parts(other)
    return ours.keys() == theirs.keys() and all(are_interchangeable(ours[at], theirs[at], depth + 1) for at in ours)


def _is_frozen(kind: type) -> bool:
    return getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)


def _frozen(value: Any) -> Any:
    """A list or set as a value that can be plain."""
    if type(value) in (list, set) and len(value) <= _VALUES_MAX:
        return tuple(value) if type(value) is list else frozenset(value)
    return value


def _python_function(function: Any) -> Any:
    inner = innermost(function)
    return inspect.unwrap(inner.__call__ if isinstance(inner, type) else inner)


def _code_of(function: Any) -> CodeType | None:
    return getattr(_python_function(function), "__code__", None)


def _globals_of(function: Any) -> object:
    return getattr(_python_function(function), "__globals__", None)


def _words_of(function: Any) -> set[object]:
    code = _code_of(function)
    return set(_words(code)) - {innermost(function).__doc__} if code else set()


def _words_with_helpers(function: Any) -> set[object]:
    """Also the words of the application's functions that it names, to which it can pass a whole object."""
    words: set[object] = set()
    level = {_python_function(function)} if _code_of(function) else set()
    package = str(getattr(innermost(function), "__module__", ""))
    for _ in range(_HELPER_DEPTH_MAX + 1):
        found: list[Any] = []
        for each in level:
            words |= (own := _words_of(each))
            names = [word for word in own if type(word) is str]
            near = [*map(getattr(each, "__globals__", {}).get, names), *_parts(each).values()]
            found += near
            found += [modules.namespace(one).get(name) for one in near if type(one) is ModuleType for name in names]
        helpers = {each for each in found if type(each) is FunctionType}
        level = {inspect.unwrap(each) for each in helpers if modules.is_of_application(str(each.__module__), package)}
    return words


def _words_with_properties(kind: type, words: set[object]) -> set[object]:
    """Also the words of the named properties. Methods count only in a frozen class: others use state that changes."""
    for _ in range(_HELPER_DEPTH_MAX):
        for member in [each for base in kind.__mro__ for name, each in list(vars(base).items()) if name in words]:
            if type(member) in (property, cached_property):
                words = words | _words_of(member.fget if type(member) is property else member.func)
            elif type(member) is FunctionType and _is_frozen(kind):
                words = words | _words_of(member)
    return words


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
    if issubclass(kind, Decorated):
        return {"function": value.function}
    if kind in (set, frozenset) and len(value) <= _VALUES_MAX:
        return {"<items>": frozenset(map(_item_text, list(value)))}
    if issubclass(kind, dict):
        items = list(islice(dict.items(value), _VALUES_MAX))
        return {key if type(key) is str else str(_plain_text(key)): each for key, each in items}
    if issubclass(kind, list | tuple) and base_of(kind):
        names = getattr(kind, "_fields", map(str, range(_VALUES_MAX)))
        return dict(zip(names, content_of(value), strict=False))
    return {} if issubclass(kind, Logger) else attributes_of(value)


def _item_text(item: Any) -> str:
    """A text for an item of a set, which has no position to use as its path."""
    if (text := _plain_text(item)) is not None:
        return text
    return repr([_plain_text(each) for each in _parts(item).values()])


def _plain_values(
    roots: dict[str, Any], words: set[object] | None, *, with_properties: bool = False
) -> Iterator[tuple[str, str]]:
    """The path and text of each plain value, nearest first. ``words``: follow only these attributes and keys."""
    queue = deque((name, each, 1) for name, each in roots.items())
    seen: dict[int, object] = {}
    room = _VALUES_MAX
    while queue:
        path, value, depth = queue.popleft()
        if (text := _plain_text(value)) is not None:
            yield path, text
            if words is None and issubclass(type(value), type):  # not a used value, because a class can move
                yield path, modules.importable(str(value.__module__))
        elif id(value) not in seen:
            seen[id(value)] = value
            if words is None:
                yield path, (value if type(value) is FunctionType else type(value)).__qualname__
            if depth < _DEPTH_MAX and room:
                names = _words_with_properties(type(value), words) if words and with_properties else words
                parts = [each for each in _parts(value).items() if names is None or each[0] in names][:room]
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

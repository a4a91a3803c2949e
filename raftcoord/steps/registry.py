"""Finds the function that a job was scheduled with, or the reason why this process cannot run the job."""

from __future__ import annotations

import gc
import inspect
import sys
import weakref
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, TypeVar

from raftcoord._internal.user_code import name_of
from raftcoord.api.object_snapshots import DoesNotFit
from raftcoord.errors import LocalProtocolError
from raftcoord.steps.identity import Source, are_interchangeable

if TYPE_CHECKING:
    from raftcoord.steps.functions import _Registered

_F = TypeVar("_F", bound="_Registered")

DEFINITIONS_MAX: Final = 1_024
"""The definitions that are kept for one name. A program may call a factory in every request."""


class Registry(dict[str, _F]):
    """The steps or the tasks of this process: the newest definition of each name.

    All definitions of a name share the dict ``_definitions``. Readers copy a dict before they iterate over it, so they
    need no lock.
    """

    def add(self, new: _F) -> _F:
        """Raises LocalProtocolError if a function from another line has the same name and is still in use."""
        if new.name in self and _location(self[new.name].function) != _location(new.function):
            reference = weakref.ref(self.pop(new.name))
            gc.collect()  # the earlier one may be a local function of a test that has ended
            if (old := reference()) is not None and not _is_interactive(new.function):
                self[new.name] = old
                raise LocalProtocolError(
                    f"two {new._KIND}s are named {new.name!r}: {_location(old.function)} and "
                    f"{_location(new.function)}. A worker finds functions by name, so rename one, or pass a `name` "
                    f"argument to @{new._KIND}"
                )
        new._definitions = self.setdefault(new.name, new)._definitions
        _read_assigned(new)
        _keep(new)
        self[new.name] = new
        return new

    def find(self, name: str, source: str | None) -> _F | None:
        """The function that a job was scheduled with, if this process has it."""
        found = self._search(name, source)
        return None if isinstance(found, str) else found

    def stored_names(self) -> tuple[str, ...]:
        """The names of the jobs that this process may be able to run."""
        functions = self.copy()
        return tuple(dict.fromkeys([*functions, *(name for each in functions.values() for name in _aliases(each))]))

    def why_not(self, name: str, source: str | None, arguments: str | None, result: str | None) -> str:
        """The reason why this process cannot run a job, and the fix; "" if it can. It contains no stored value."""
        found = self._search(name, source)
        if isinstance(found, str):
            return found
        try:
            if result is not None:
                found._load_result(result)
            elif arguments is not None:
                found._load_arguments(arguments)
        except DoesNotFit as error:
            return str(error)
        return ""

    def _search(self, name: str, source: str | None) -> _F | str:
        """The function, or the reason why there is none."""
        job = Source.parse(source) if source else None
        current = self.get(name)
        if current:
            _read_assigned(current)
        if job and current and (exact := current._definitions.get((job.module, job.captured))):
            return exact
        renamed = [each for each in self.copy().values() if name in _aliases(each)]
        if not current and not renamed:
            return (
                f"this program has no function named {name}; import its module, or add former_names=[{name!r}] to "
                "the renamed function"
            )
        named = [current] if current else []
        if job is None:
            return _choose(name, None, named or renamed)
        full_name = f"{job.module}.{name}"
        possible = [*named, *(each for each in renamed if name in each._former_names)]
        fitting = (
            [each for each in possible if each._identity.module == job.module]
            or [each for each in renamed if full_name in each._former_names]
            or [each for each in possible if job.is_same_program(each._identity, name)]
        )
        if not fitting:
            return (
                f"the job belongs to {full_name}, which is another program's function; run a worker that imports "
                f"{job.module}. If the function has moved here, add former_names=[{full_name!r}] to it"
            )
        return _choose(name, job, named if current in fitting else fitting)


def check_schedulable(function: _Registered) -> None:
    """Raise LocalProtocolError if a worker would run another definition instead of ``function``."""
    function._captures.read_assigned()
    update(function)  # even if another thread has just read the variables
    _read_assigned(function)
    kept = function._definitions.get((function._identity.module, function._identity.captured))
    if kept is None:  # newer definitions have displaced it
        _keep(function)
    elif kept is not function and not all(map(are_interchangeable, function._callables(), kept._callables())):
        raise LocalProtocolError(
            f"the {function._KIND} {function.name} at {_location(function.function)} was defined again, and the new "
            "definition refers to different objects. A worker cannot distinguish the two definitions, so nothing was "
            f"called. Pass a different `name` argument to @{function._KIND} for each definition"
        )


def update(function: _Registered) -> None:
    """Register ``function`` again after its captured values were extended."""
    definitions, earlier = function._definitions, (function._identity.module, function._identity.captured)
    function._identity = function._captures.added_to(function._identity)
    if function._identity.captured == earlier[1]:
        return
    if definitions.get(earlier) is function:
        replaced = function._replaced
        if replaced is not None and replaced._identity.captured == earlier[1]:
            definitions[earlier] = replaced
        else:
            definitions.pop(earlier, None)
    _keep(function)


def source_of(function: _Registered) -> Source:
    """The source for a new job, which records whether the name has other definitions."""
    own = function._identity
    others = [
        each._identity for each in function._definitions.copy().values() if each._identity.captured != own.captured
    ]
    return own._replace(has_others=bool(others), has_twin=any(each.used == own.used for each in others))


def _read_assigned(function: _Registered) -> None:
    for each in function._definitions.copy().values():
        if each._captures.read_assigned():
            update(each)


def _keep(new: _Registered) -> None:
    definitions, key = new._definitions, (new._identity.module, new._identity.captured)
    new._replaced = replaced = definitions.get(key)
    if replaced is not None:
        replaced._replaced = None  # a chain would keep every definition in memory
    definitions[key] = new
    for oldest in list(definitions)[:-DEFINITIONS_MAX]:
        definitions.pop(oldest, None)


def _choose(name: str, job: Source | None, functions: list[_F]) -> _F | str:
    """The definition that has captured the values of ``job``, or the reason why there is none."""
    if len(functions) > 1:
        return f"{' and '.join(each.name for each in functions)} have the former name {name}; keep it on only one"
    _read_assigned(functions[0])
    definitions = {each._identity.captured: each for each in functions[0]._definitions.copy().values()}
    if job and job.captured in definitions:
        return definitions[job.captured]
    if len(definitions) == 1 and (
        job is None or (job.is_named and functions[0]._identity.is_named and not job.has_others)
    ):
        return functions[0]
    if job and not job.has_twin:
        unchanged = [each for each in definitions.values() if not job.changed_in(each._identity)]
        if len(unchanged) == 1:
            return unchanged[0]
    if job is None or len(definitions) > 1:
        return (
            f"this program defines {name} {len(definitions)} times with different captured values, and the job "
            f"identifies none of them; give each definition its own name=..., add former_names=[{name!r}] to the "
            "right one, and use `raftcoord job retry ID --by-name`"
        )
    changed = ", ".join(job.changed_in(functions[0]._identity))
    return (
        f"the job was scheduled with a definition of {name} that had captured other values"
        f"{changed and f' ({changed})'}; run a worker that has that definition, or use "
        "`raftcoord job retry ID --by-name` to run "
        "the job with this one"
    )


def _aliases(function: _Registered) -> list[str]:
    """The job names that its former names can stand for. Both a module and a name can contain dots."""
    return [each.split(".", at)[-1] for each in function._former_names for at in range(each.count(".") + 1)]


def _is_interactive(function: Callable[..., Any]) -> bool:
    module = sys.modules.get(getattr(function, "__module__", ""))
    return module is not None and not hasattr(module, "__file__") and hasattr(sys, "ps1")


def _location(function: Callable[..., Any]) -> str:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return name_of(function) if code is None else f"{code.co_filename}:{code.co_firstlineno}"

"""Detects an endpoint's changes in sessions that are not part of its transaction.

Such changes are lost unless the application commits them, so the request fails instead of reporting success.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, Self

import anyio
from fastapi import BackgroundTasks, Request
from sqlalchemy import event, orm
from sqlalchemy.exc import UnboundExecutionError

from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.fastapi.keys import route_of
from raftcoord.fastapi.sessions import synchronous
from raftcoord.integrations.exchange import warn_once

_WRITES: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b", re.IGNORECASE)
_ADVICE: Final = (
    "Give the endpoint and its dependencies one session dependency that yields raftcoord's Session or AsyncSession, "
    "and pass no session factory to atomic"
)


class OtherSessions(ExitStack):
    """A context manager around the attempts of the endpoint ``name``, whose own session is ``own``."""

    def __init__(self, name: str, request: Request, background: BackgroundTasks, own: Any, sessions: list[Any]) -> None:
        super().__init__()
        self._name, self._request, self._background, self._own = name, request, background, own
        self._others = [each for each in sessions if synchronous(each) is not synchronous(own)]
        self._written: set[orm.Session] = set()
        self._has_run = False

    def __enter__(self) -> Self:
        listeners: dict[str, Callable[..., None]] = {
            "do_orm_execute": self._note_statement,
            "before_flush": self._note_flush,
            "after_transaction_end": self._note_end,
        }
        for other in set(map(synchronous, self._others)):
            if (begun := other.get_transaction()) and (begun._new or begun._dirty or begun._deleted):
                self._written.add(other)  # a dependency has flushed
            for name, listener in listeners.items():
                event.listen(other, name, listener)
                self.callback(event.remove, other, name, listener)
        return self

    def _note_statement(self, state: orm.ORMExecuteState) -> None:
        if state.statement.is_dml or _WRITES.match(getattr(state.statement, "text", "")):
            self._written.add(state.session)

    def _note_flush(self, session: orm.Session, *_: object) -> None:
        if self._has_changes(session):
            self._written.add(session)

    def _note_end(self, session: orm.Session, transaction: orm.SessionTransaction) -> None:
        if transaction.parent is None:
            self._written.discard(session)

    def _has_changes(self, other: orm.Session, is_saved: Callable[[Any], bool] = lambda _: False) -> bool:
        is_dirty = any(other.is_modified(each) and not is_saved(each) for each in other.dirty)
        return bool(is_dirty or other in self._written or other.new or other.deleted)

    def begin_attempt(self) -> None:
        """Raise Unavailable if this attempt would repeat changes that were not rolled back."""
        if self._has_run and any(self._has_changes(synchronous(each)) for each in self._others):
            raise Unavailable(
                f"{self._name} cannot be retried, because it has made changes in a second session. {_ADVICE}"
            )
        self._has_run = True

    def check(self) -> None:
        """Before the commit: raise LocalProtocolError if changes would be lost."""
        for other in self._others:
            if not self._has_changes(synchronous(other), self._is_saved):
                continue
            if not self._is_committed_later(other):
                raise LocalProtocolError(
                    f"{self._name} has left uncommitted changes in a second session, so the request was rolled back. "
                    f"{_ADVICE}. To keep two sessions, commit the second one in the endpoint or in its dependency"
                )
            warn_once(
                f"{self._name} has changed objects in a second session, which commits separately, so a crash can lose "
                f"these changes. {_ADVICE}"
            )

    def roll_back(self) -> None:
        """An error that becomes a response does not reach the dependencies, which would then commit."""
        for other in self._others:
            if not self._has_changes(synchronous(other)):
                continue
            if isinstance(self._own, orm.Session) and not isinstance(other, orm.Session):
                anyio.from_thread.run(other.rollback)
            else:
                synchronous(other).rollback()

    def _is_saved(self, instance: Any) -> bool:
        """Whether the endpoint's session has the same changes, as it does after ``merge``."""
        own, state = synchronous(self._own), orm.attributes.instance_state(instance)
        assert state.session is not None
        try:
            if len({each.get_bind(state.mapper).engine.url.database for each in (own, state.session)}) > 1:
                return False
        except UnboundExecutionError:
            return False
        copy = own.get(state.mapper, state.identity)
        changed = [each for each in state.attrs if each.history.has_changes()]
        return copy is not None and all(getattr(copy, each.key) == each.value for each in changed)

    def _is_committed_later(self, other: Any) -> bool:
        given = [each for task in self._background.tasks for each in (*task.args, *task.kwargs.values())]
        is_in_block = synchronous(other)._trans_context_manager is not None
        return is_in_block or any(each is other for each in given) or _commits(route_of(self._request).dependant)


def _commits(dependant: Any) -> bool:
    """Whether a dependency with ``yield`` calls ``commit``. It does so after the response, too late to observe it."""
    call = inspect.unwrap(dependant.call)
    has_yield = inspect.isgeneratorfunction(call) or inspect.isasyncgenfunction(call)
    return (has_yield and _calls_commit(call, depth=2)) or any(map(_commits, dependant.dependencies))


def _calls_commit(function: Any, depth: int) -> bool:
    """This also follows helpers, as in ``with session_scope()`` and ``with database.session()``."""
    function = getattr(function, "__func__", function)
    if not inspect.isfunction(function) or not inspect.isfunction(function := inspect.unwrap(function)):
        return False
    names, variables = function.__code__.co_names, inspect.getclosurevars(function)
    used = [*variables.nonlocals.values(), *variables.globals.values()] if depth else []
    used += [inspect.getattr_static(each, name, None) for each in used for name in names]
    return "commit" in names or any(_calls_commit(each, depth - 1) for each in used)

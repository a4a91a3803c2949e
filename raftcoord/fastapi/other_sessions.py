"""Detects an endpoint's changes in sessions that are not part of its transaction.

Such changes are lost unless the application commits them, so the request fails instead of reporting success.

A dependency or middleware commits after the response, too late to observe it. So this module guesses from the names in
their code, and logs an error if the changes are discarded after all. The guess is frozen; add no further rules.
"""

from __future__ import annotations

import inspect
import logging
import re
import weakref
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final, Self

import anyio
from fastapi import BackgroundTasks, Request
from sqlalchemy import event, orm
from sqlalchemy.exc import UnboundExecutionError

from raftcoord._internal.log_once import warn_once
from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.fastapi.internals import dependencies_of, middleware_of
from raftcoord.fastapi.sessions import get_sync_session
from raftcoord.integrations.sqlalchemy import internals

_log: Final = logging.getLogger("raftcoord.http")

_REPORTS_KEY: Final = "raftcoord reports"
"""The ``Session.info`` key for pending error reports, which are logged unless the session commits."""
_EXIT_METHODS: Final = ("__exit__", "__aexit__")
_WRITE_PATTERN: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b", re.IGNORECASE)
_ADVICE: Final = (
    "Give the endpoint and its dependencies one session dependency that yields raftcoord's Session or AsyncSession, "
    "and pass no session factory to atomic"
)


class OtherSessionWatcher(ExitStack):
    """A context manager that tracks changes in other sessions while an endpoint runs.

    ``own`` is the endpoint's session, which is not tracked. ``name`` identifies the endpoint in messages.
    """

    def __init__(self, name: str, request: Request, background: BackgroundTasks, own: Any, sessions: list[Any]) -> None:
        super().__init__()
        self._name, self._request, self._background, self._own = name, request, background, own
        self._others = [each for each in sessions if get_sync_session(each) is not get_sync_session(own)]
        self._written: set[orm.Session] = set()
        self._accepted: list[orm.Session] = []
        self._has_run = False

    def __enter__(self) -> Self:
        listeners: dict[str, Callable[..., None]] = {
            "do_orm_execute": self._on_execute,
            "before_flush": self._on_flush,
            "after_transaction_end": self._on_transaction_end,
        }
        for other in set(map(get_sync_session, self._others)):
            if (begun := other.get_transaction()) and internals.has_flushed_changes(begun):
                self._written.add(other)  # a dependency has flushed
            for name, listener in listeners.items():
                event.listen(other, name, listener)
                self.callback(event.remove, other, name, listener)
        return self

    def _on_execute(self, state: orm.ORMExecuteState) -> None:
        if state.statement.is_dml or _WRITE_PATTERN.match(getattr(state.statement, "text", "")):
            self._written.add(state.session)
        internals.drop_inherited_load_options(state)

    def _on_flush(self, session: orm.Session, *_: object) -> None:
        if self._has_changes(session):
            self._written.add(session)

    def _on_transaction_end(self, session: orm.Session, transaction: orm.SessionTransaction) -> None:
        if transaction.parent is None:
            self._written.discard(session)

    def _has_changes(self, other: orm.Session, is_saved: Callable[[Any], bool] = lambda _: False) -> bool:
        is_dirty = any(other.is_modified(each) and not is_saved(each) for each in other.dirty)
        return bool(is_dirty or other in self._written or other.new or other.deleted)

    def begin_attempt(self) -> None:
        """Record the start of an attempt.

        Raises Unavailable for a retry if another session still has changes, because the retry would repeat them.
        """
        if self._has_run and any(self._has_changes(get_sync_session(each)) for each in self._others):
            raise Unavailable(
                f"{self._name} cannot be retried, because it has made changes in a second session. {_ADVICE}"
            )
        self._has_run = True

    def check(self, *, joins: bool) -> None:
        """Raise LocalProtocolError if another session has changes that would probably never be committed.

        With ``joins``, any changes in another session are refused, because they cannot commit with the caller.
        """
        for other in self._others:
            if not self._has_changes(get_sync_session(other), self._is_merged_into_own_session):
                continue
            if joins:
                raise LocalProtocolError(
                    f"{self._name} has left changes in a second session, which cannot commit with the caller, so the "
                    f"request was rolled back. {_ADVICE}"
                )
            if not self._is_committed_later(other):
                raise LocalProtocolError(
                    f"{self._name} has left uncommitted changes in a second session, so the request was rolled back. "
                    f"{_ADVICE}. To keep two sessions, commit the second one in the endpoint or in its dependency"
                )
            self._accepted.append(get_sync_session(other))
            warn_once(
                _log,
                f"{self._name} has changed objects in a second session, which must commit separately, so a crash can "
                f"lose these changes. {_ADVICE}",
            )

    def watch_for_lost_changes(self) -> None:
        """Arrange to log an error if another session later discards changes that ``check`` accepted.

        Call this method after the endpoint's transaction has committed.
        """
        message = (
            f"{self._name} has committed, but its changes in a second session were discarded without a commit. "
            f"These changes are lost. {_ADVICE}"
        )
        for other in filter(self._has_changes, self._accepted):
            if _REPORTS_KEY not in other.info:  # a listener cannot remove itself, and a session can be reused
                event.listen(other, "after_commit", _cancel_lost_change_errors)
                event.listen(other, "after_transaction_end", _log_lost_change_errors)
            # A finalizer also covers a session that is dropped without being closed.
            other.info.setdefault(_REPORTS_KEY, []).append(weakref.finalize(other, _log.error, "%s", message))

    def roll_back(self) -> None:
        """Roll back the other sessions that have changes.

        Once an error has been converted to a response, the dependencies that own those sessions receive no exception.
        Without this rollback, the dependencies would commit the changes.
        """
        for other in self._others:
            if not self._has_changes(get_sync_session(other)):
                continue
            if isinstance(self._own, orm.Session) and not isinstance(other, orm.Session):
                anyio.from_thread.run(other.rollback)
            else:
                get_sync_session(other).rollback()

    def _is_merged_into_own_session(self, instance: Any) -> bool:
        """Return whether the endpoint's session has the same changes to ``instance``, as it does after ``merge``."""
        own, state = get_sync_session(self._own), orm.attributes.instance_state(instance)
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
        given += self._request.scope.get("state", {}).values()  # a middleware owns these
        if internals.get_block(get_sync_session(other)) is not None or any(each is other for each in given):
            return True
        return any(map(_dependency_commits, dependencies_of(self._request))) or any(
            map(_middleware_commits, middleware_of(self._request))
        )


def _cancel_lost_change_errors(session: orm.Session) -> None:
    while not session.in_nested_transaction() and session.info.get(_REPORTS_KEY):
        session.info[_REPORTS_KEY].pop().detach()


def _log_lost_change_errors(session: orm.Session, transaction: orm.SessionTransaction) -> None:
    while transaction.parent is None and session.info.get(_REPORTS_KEY):
        session.info[_REPORTS_KEY].pop()()


def _dependency_commits(call: Any) -> bool:
    """Guess whether a FastAPI dependency commits its session.

    The result is true for a generator that calls ``commit``, and for a unit-of-work class that commits on exit.
    """
    while isinstance(call, partial):
        call = call.func
    if inspect.isclass(call):
        return _method_commits(call, _EXIT_METHODS, depth=1)
    if not inspect.isroutine(inspect.unwrap(call)):
        call = call.__call__
    inner = inspect.unwrap(call)
    has_yield = inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner)
    return has_yield and _calls_commit(call, depth=2)


def _middleware_commits(middleware: Any) -> bool:
    return _calls_commit(middleware, depth=2) or _method_commits(middleware, ("dispatch", "__call__"), depth=2)


def _method_commits(owner: Any, names: tuple[str, ...], depth: int) -> bool:
    return any(_calls_commit(inspect.getattr_static(owner, name, None), depth, owner) for name in names)


def _calls_commit(function: Any, depth: int, owner: Any = None) -> bool:
    """Guess whether ``function`` calls ``commit``.

    Helpers that it uses, such as ``session_scope()``, are searched up to ``depth`` levels deep.
    """
    if inspect.ismethod(function):
        owner = function.__self__
    function = getattr(function, "__func__", function)
    if not inspect.isfunction(function) or not inspect.isfunction(function := inspect.unwrap(function)):
        return False
    names = function.__code__.co_names
    if "commit" in names or not depth:
        return "commit" in names
    variables = inspect.getclosurevars(function)
    used = [owner, *variables.nonlocals.values(), *variables.globals.values()]
    used += [inspect.getattr_static(each, name, None) for each in used for name in names]
    return any(
        _calls_commit(each, depth - 1) or _method_commits(each, _EXIT_METHODS, depth - 1)
        for each in used
        if each is not None
    )

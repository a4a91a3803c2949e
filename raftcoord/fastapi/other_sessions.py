"""Detects an endpoint's changes in sessions that are not part of its transaction.

They would be lost, or commit separately after the response, so the request fails instead of reporting success.
"""

import re
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, Self

import anyio
from fastapi import Request
from sqlalchemy import event, orm
from sqlalchemy.exc import UnboundExecutionError

from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.fastapi.sessions import SessionSource, get_sync_session
from raftcoord.integrations.sqlalchemy import internals, uncommitted

_WRITE_PATTERN: Final = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b", re.IGNORECASE)
_ADVICE: Final = (
    "Give the endpoint and its dependencies one session dependency that yields raftcoord's Session or AsyncSession, "
    "and pass no session factory to atomic"
)


class OtherSessionWatcher(ExitStack):
    """A context manager that tracks changes in other sessions while an endpoint runs.

    ``own`` is the endpoint's session, which is not tracked. ``sessions`` are those of its arguments and dependencies.
    ``name`` identifies the endpoint in messages.
    """

    def __init__(self, name: str, request: Request, own: Any, sessions: list[Any]) -> None:
        super().__init__()
        self._name, self._own = name, own
        self._written: set[orm.Session] = set()
        # A middleware may have made its own changes, which it commits after the response.
        in_state = SessionSource.find_sessions(request.scope.get("state", {}))
        unchanged = [each for each in in_state if not self._has_changes(get_sync_session(each))]
        self._others = [each for each in sessions + unchanged if get_sync_session(each) is not get_sync_session(own)]
        self._has_run = False

    def __enter__(self) -> Self:
        listeners: dict[str, Callable[..., None]] = {
            "do_orm_execute": self._on_execute,
            "before_flush": self._on_flush,
            "after_transaction_end": self._on_transaction_end,
        }
        for other in set(map(get_sync_session, self._others)):
            for name, listener in listeners.items():
                event.listen(other, name, listener)
                self.callback(event.remove, other, name, listener)
        return self

    def _on_execute(self, state: orm.ORMExecuteState) -> None:
        if state.statement.is_dml or _WRITE_PATTERN.match(getattr(state.statement, "text", "")):
            self._written.add(state.session)

    def _on_flush(self, session: orm.Session, *_: object) -> None:
        if self._has_changes(session):
            self._written.add(session)

    def _on_transaction_end(self, session: orm.Session, transaction: orm.SessionTransaction) -> None:
        if transaction.parent is None:
            self._written.discard(session)

    def _has_changes(self, other: orm.Session, is_saved: Callable[[Any], bool] = lambda _: False) -> bool:
        is_dirty = any(other.is_modified(each) and not is_saved(each) for each in other.dirty)
        begun = other.get_transaction()
        has_flushed = begun is not None and internals.has_flushed_changes(begun)
        has_operations = any(each.is_pending for each in uncommitted.list_operations(begun))
        return bool(is_dirty or has_flushed or has_operations or other in self._written or other.new or other.deleted)

    def begin_attempt(self) -> None:
        """Record the start of an attempt.

        Raises Unavailable for a retry if another session still has changes, because the retry would repeat them.
        """
        if self._has_run and any(self._has_changes(get_sync_session(each)) for each in self._others):
            raise Unavailable(
                f"{self._name} cannot be retried, because it has made changes in a second session. {_ADVICE}"
            )
        self._has_run = True

    def check(self) -> None:
        """Raise LocalProtocolError if another session has uncommitted changes."""
        if any(self._has_changes(get_sync_session(each), self._is_merged_into_own_session) for each in self._others):
            raise LocalProtocolError(
                f"{self._name} has left uncommitted changes in a second session, so the request was rolled back. "
                f"{_ADVICE}. To keep two sessions, commit the second one before the endpoint returns"
            )

    def roll_back(self) -> None:
        """Roll back the other sessions that have changes.

        A middleware that owns one of them receives only the error response, and might commit it.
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

"""Lets a view continue after ``session.rollback()``, which is how Flask shows a form again.

The rollback ends the request's transaction, with its key and steps. The rest of the view runs in ordinary transactions,
so ``commit()`` commits.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import ExitStack
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, TypeVar

from sqlalchemy import event

from raftcoord._frameworks.idempotency import ErrorResponse
from raftcoord._internal.log_once import warn_once
from raftcoord.errors import LocalProtocolError
from raftcoord.integrations.sqlalchemy import internals
from raftcoord.steps.undo import UNKNOWN

if TYPE_CHECKING:
    from raftcoord.integrations.sqlalchemy.shared import SharedSession

_log: Final = logging.getLogger("raftcoord.http")
_T = TypeVar("_T")
_ADVICE: Final = "To undo only the statements that may fail, put them in `with session.begin_nested():`"


class FailedAfterCommit(Exception):
    """Carries a view's exception past the retries, which would repeat the committed writes."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


class ViewCall:
    """One call of a view, inside an attempt of ``SharedSession.run``."""

    def __init__(self, shared: SharedSession, *, commit_after_undo: bool) -> None:
        self._shared, self._session, self._atomic = shared, shared.session, shared.session._atomic
        assert self._atomic.request is not None
        self._request = self._atomic.request
        self._cleanup, self._may_commit_after_undo = ExitStack(), commit_after_undo
        self._undone = ""
        """The names of the steps that had returned before the rollback."""
        self._is_rolled_back = self._has_committed = False

    def run(self, view: Callable[[], _T], is_failure: Callable[[_T], bool]) -> _T:
        session, block = self._session, internals.get_block(self._session)
        internals.set_block(session, None)  # SQLAlchemy refuses statements in a block whose transaction has ended
        self._atomic.on_end, self._atomic.instead_of_commit = self._on_rollback, self._commit
        try:
            response = view()
            if not is_failure(response):
                if not session.is_active:  # the view has caught a failed flush, and left the rollback to the teardown
                    session.rollback()
                if not self._is_rolled_back:
                    if session._has_work or not self._shared.has_deferred_commit:
                        self._fire_before_commit()
                    session.flush()
                elif session._has_work:
                    session.commit()
                else:
                    self._check_can_succeed()
        except Exception as error:
            if self._has_committed and not isinstance(error, ErrorResponse):
                raise FailedAfterCommit(error) from None
            raise
        finally:
            self._atomic.on_end, self._atomic.has_lost_key = None, False
            self._cleanup.close()
            internals.set_block(session, block)
        if self._is_rolled_back:
            status = getattr(response, "status_code", 0)
            if self._undone and status < HTTPStatus.BAD_REQUEST and not is_failure(response):
                _log.error(
                    "%s returned status %d, but its rollback() or close() undoes these steps: %s. If the request has "
                    "failed, return a status of 400 or higher. %s",
                    self._shared.name,
                    status,
                    self._undone,
                    _ADVICE,
                )
            raise ErrorResponse(response)
        muted = internals.filter_listeners(session, ["before_commit"], lambda _: False)  # they have already run
        self._shared.attempt_cleanup.enter_context(muted)
        return response

    def _commit(self) -> None:
        self._fire_before_commit()
        self._shared.defer_commit()
        self._atomic.has_only_loaded = True  # only later work needs the listeners again

    def _fire_before_commit(self) -> None:
        """Call the listeners before the flush, as SQLAlchemy does, so that they find the pending objects."""
        for listener in internals.get_listeners(self._session, "before_commit"):
            listener(self._session)

    def _on_rollback(self) -> None:
        self._is_rolled_back = True
        steps = self._request.known.items()
        self._undone = ", ".join(f"{each.step.name} ({key})" for key, each in steps if each.result is not UNKNOWN)
        self._atomic.request, self._atomic.has_lost_key = None, self._request.has_key
        self._cleanup.callback(self._session.rollback)
        for name, listener in ("before_commit", self._before_commit), ("after_commit", self._after_commit):
            event.listen(self._session, name, listener)
            self._cleanup.callback(event.remove, self._session, name, listener)

    def _check_can_succeed(self) -> None:
        if self._request.is_duplicate:
            raise self._request.make_in_progress_error()
        if self._request.join is not None:
            raise LocalProtocolError(
                f"{self._shared.name} rolled back its part of the caller's transaction, so it cannot commit and must "
                f"return an error status. {_ADVICE}"
            )
        if self._shared.has_deferred_commit:
            raise LocalProtocolError(
                f"{self._shared.name} called commit() and later rollback() or close(). The view is one transaction, "
                f"so the changes before commit() were rolled back too. Nothing was committed. If the request has "
                f"failed, return a status of 400 or higher. {_ADVICE}"
            )

    def _before_commit(self, session: Any) -> None:
        if not session.in_nested_transaction():
            self._check_can_succeed()
            if self._undone and not self._may_commit_after_undo:
                raise LocalProtocolError(
                    f"{self._shared.name} cannot commit, because its rollback() or close() undoes {self._undone}, and "
                    f"RAFTCOORD_COMMIT_AFTER_UNDO is False. Nothing was committed. {_ADVICE}"
                )

    def _after_commit(self, session: Any) -> None:
        if not session.in_nested_transaction():
            self._has_committed = True
            warn_once(
                _log,
                f"{self._shared.name} committed after rollback(). Its earlier steps are undone and no key is stored, "
                f"which is correct only if the request has failed. {_ADVICE}",
            )

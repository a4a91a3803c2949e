"""Runs an endpoint in a session that the request's dependencies have already used.

The first attempt continues their transaction, so their locks hold, and their writes commit with the endpoint's. They do
not run again. A second attempt is therefore only possible if they have done nothing but load objects.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar

from sqlalchemy import inspect
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import SessionTransaction

from raftcoord._frameworks.common import run_with_retries
from raftcoord._internal.log_once import warn_once
from raftcoord.client.transport.runtime import run_now
from raftcoord.client.txn.integration import Integration, services_of
from raftcoord.client.txn.joined.hooks import Hook
from raftcoord.client.txn.joined.join import Join
from raftcoord.client.txn.transaction import Transaction
from raftcoord.databases.isolation import parse_isolation_level
from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.integrations.sqlalchemy import internals
from raftcoord.integrations.sqlalchemy.connecting import has_level
from raftcoord.integrations.sqlalchemy.locked_rows import LockedRows
from raftcoord.integrations.sqlalchemy.rollbacks import FailedAfterCommit, ViewCall
from raftcoord.integrations.sqlalchemy.weak_objects import WeakObject, release_variables
from raftcoord.steps.request import Request

_log: Final = logging.getLogger("raftcoord.http")

if TYPE_CHECKING:
    from raftcoord.integrations.sqlalchemy.session import Session

_T = TypeVar("_T")


class SharedSession:
    """A context manager that lends a session to one endpoint call. ``name`` identifies the endpoint in warnings."""

    def __init__(self, session: Session, name: str, isolation_level: str | None = None) -> None:
        self.session = session
        self._level = parse_isolation_level(isolation_level)
        self.name = name
        self._earlier = session.get_transaction()
        self._block = internals.get_block(session)
        self._expires = session.expire_on_commit
        self._has_work = session._has_work
        self._has_changes = bool(session._may_have_written or session.new or session.dirty or session.deleted) or (
            self._earlier is not None and internals.has_flushed_changes(self._earlier)
        )
        self._loaded: list[Any] = []
        """The states of the dependencies' objects. weak_objects.py explains why the objects are not kept."""
        self._locked_rows = LockedRows(session)
        self._is_committed = False
        self.has_deferred_commit = False
        self.attempt_cleanup = ExitStack()
        self.defer: Callable[[Hook], None] | None = None
        """A function that defers a hook until the joined branches have committed.

        It is None if no joined branch is pending. See ``ClientCoordinator.defer``.
        """

    def __enter__(self) -> Self:
        internals.set_block(self.session, None)
        self.session._atomic.instead_of_commit = self.defer_commit
        self.session._atomic.reloads_locked_rows = bool(self.session.identity_map)
        self.session._locked_rows = self._locked_rows
        self.session.expire_on_commit = False  # background tasks read the objects, perhaps after the session's end
        return self

    def __exit__(self, *_: object) -> None:
        session = self.session
        try:
            if self._earlier is not None and session.get_transaction() is self._earlier:  # the endpoint has not run
                self._roll_back_dependency_transaction()
        finally:
            session.expire_on_commit, session._atomic.instead_of_commit = self._expires, None
            session._atomic.reloads_locked_rows, session._atomic.before_load, session._locked_rows = False, None, None
            session._expired_values.end_loan(keep=session._atomic.awaits_caller)  # a joined view's listeners run later
            if isinstance(self._block, SessionTransaction):
                # A dependency's `with sessions.begin()` must still commit the writes that follow the endpoint.
                internals.redirect_block(self._block, session)
        if self.has_deferred_commit and not self._is_committed:
            warn_once(
                _log,
                f"{self.name} called session.commit() and then failed, so even the changes made before that call "
                "were rolled back. Use a separate session for a change that must survive a failure",
            )
        if self._has_changes and not self._is_committed:
            warn_once(
                _log,
                f"a request to {self.name} failed or was answered with a stored response, so any uncommitted changes "
                "made by the endpoint's dependencies were rolled back. If a dependency must write on every request, "
                "commit in that dependency",
            )

    def enable_fresh_reads(self, *, can_expire: bool) -> None:
        """Make the endpoint's queries return current rows instead of the copies that the dependencies loaded.

        ``can_expire`` must be False for asynchronous code, which cannot load expired attributes.
        """
        self._loaded = [inspect(each) for each in self.session]
        self.session._atomic.before_load = self._refresh_loaded_objects
        for each in self.session if can_expire else ():
            if not inspect(each).modified:
                self.session.expire(each, inspect(each).mapper.column_attrs.keys())

    def _refresh_loaded_objects(self, entity: Any) -> None:
        """Refresh the instances of ``entity`` that the dependencies loaded, keeping any modified attributes.

        The endpoint may have acquired a lock since those objects were read.
        """
        loaded, self._loaded = self._loaded, []  # refresh() would otherwise re-enter this hook
        try:
            for original in loaded:
                each = self.session.identity_map.get(original.key)  # a lock or retry may have replaced the object
                state: Any = inspect(each, raiseerr=False)
                if state is not None and state.persistent and state.mapper.isa(inspect(entity).mapper):
                    names = state.unmodified.intersection(state.mapper.column_attrs.keys(), state.dict)
                    with suppress(InvalidRequestError):  # the row is deleted
                        if names:
                            self.session.refresh(each, names)
        finally:
            self._loaded = loaded

    def _roll_back_dependency_transaction(self) -> None:
        roll_back(self.session, keep_loaded=not self._has_work)

    def defer_commit(self) -> None:
        self.session.flush()
        self.has_deferred_commit = True
        if self._expires:
            self.session._expired_values.save(self.session)
            self.session.expire_all()

    def _join_caller(self, request: Request, join: Join) -> None:
        session, atomic = self.session, self.session._atomic
        atomic.check_not_prepared()
        run_now(join.verify(services_of(atomic.blocking_client), session._attached_engines()))
        request.join = join
        if session.in_nested_transaction() or (atomic.has_txid and self._has_work):
            raise LocalProtocolError(
                f"{self.name} cannot join its caller, because the session has already begun another transaction, "
                "and has done more in it than load objects. Move those statements into the view"
            )
        if atomic.has_txid:  # a branch cannot be renamed
            self._roll_back_dependency_transaction()

    def call_view(
        self, view: Callable[[], _T], is_failure: Callable[[_T], bool], *, commit_after_undo: bool = True
    ) -> _T:
        """Inside ``run``, call a view that may roll back and continue. Flush, unless its response ``is_failure``.

        After a rollback, this raises ErrorResponse with the view's response.
        """
        self.has_deferred_commit = False
        return ViewCall(self, commit_after_undo=commit_after_undo).run(view, is_failure)

    def run(self, request: Request, work: Callable[[], _T], attempts: int, join: Join | None = None) -> _T:
        """Run ``work`` with retries, continuing the dependencies' transaction, and return its result.

        With ``join``, the transaction is prepared for the HTTP caller instead of being committed.
        """
        session, last = self.session, None
        if join is not None:
            self._join_caller(request, join)
        if (
            self._level
            and not self._has_work
            and (begun := session.get_transaction())
            and not has_level(begun, self._level)
        ):
            self._roll_back_dependency_transaction()
        if request.has_key:  # make later transactions create raftcoord's tables before they begin
            request.home.is_eager = True
        if self._has_work and attempts > 1:
            attempts = 1
            warn_once(
                _log,
                f"{self.name} gets only one attempt, because its dependencies have written rows, taken locks or "
                "changed settings, and a retry would lose that work. Move those statements into the endpoint, or "
                "commit them in the dependency",
            )
        may_repeat = attempts > 1 or join or self._level
        loaded = [WeakObject(each) for each in session.identity_map.all_states()] if may_repeat else []
        failures: list[Exception] = []

        @contextmanager
        def attempt() -> Iterator[Transaction]:
            nonlocal last
            is_repeat = last is not None or session.get_transaction() is not self._earlier
            with self.attempt_cleanup, session._attempt(request, self._level) as last:
                if is_repeat and self._has_work:  # a form's duplicate has waited for a request that has failed
                    raise Unavailable(
                        f"{self.name} did not run, because the request's earlier writes, locks and settings were "
                        "rolled back. Send the request again"
                    )
                if is_repeat:
                    self._load_again(loaded)
                if failures:
                    release_variables(failures.pop())
                try:
                    yield last
                except Exception as error:
                    failures.append(error)
                    raise

        try:
            return run_with_retries(request, attempt, work, attempts, DBAPIError, session._atomic.make_completion())
        except FailedAfterCommit as failure:
            raise failure.error from failure.error.__cause__
        finally:
            failures.clear()  # the traceback refers to this list
            self._is_committed = last is not None and Integration(last).has_committed
            if last is not None and self._is_committed:
                session._atomic.awaits_caller = join is not None
                self.defer = Integration(last).defer if Integration(last).awaits_services else None

    def _load_again(self, loaded: list[WeakObject]) -> None:
        """Refresh the dependencies' objects after a rollback. Asynchronous code cannot load expired attributes."""
        session = self.session
        instances = [each.get_or_create(session) for each in loaded]
        deleted_keys = set()
        for each, instance in zip(loaded, instances, strict=True):
            try:
                if each.loaded_names and instance in session:
                    session.refresh(instance, each.loaded_names)
                    self._locked_rows.contents.record(inspect(instance), each.loaded_names)
            except InvalidRequestError:  # the row is deleted, which matters only if the application has the object
                if not each.is_released:
                    raise
                deleted_keys.add(each.key)
        self._locked_rows.restore_filtered(deleted_keys)


def roll_back(session: Session, *, keep_loaded: bool) -> None:
    loaded = list(session) if keep_loaded else []
    if loaded:
        session.expunge_all()  # the rollback would expire them
    session.rollback()
    session.add_all(loaded)

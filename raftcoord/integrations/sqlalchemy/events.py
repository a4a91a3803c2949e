"""Fires the two-phase events of branches, and delays a joined session's last events until its caller has ended.

In a joined transaction, SQLAlchemy treats the prepare as the commit. raftcoord's own listeners run then, and the others
run in a hook. They receive the request's session, which is usually closed by then. If the session has begun other work,
they receive a substitute with the request's ``info``.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import logging
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from sqlalchemy import Connection, orm

from raftcoord._internal import user_code
from raftcoord._internal.log_once import warn_once
from raftcoord.client.txn.joined.hooks import Hook
from raftcoord.integrations.sqlalchemy import internals, loaded_objects
from raftcoord.integrations.sqlalchemy.weak_objects import WeakObject

_log: Final = logging.getLogger("raftcoord.http")

_DELAYED_EVENTS: Final = ("after_commit", "after_rollback", "after_transaction_end", "after_soft_rollback")


def warn_if_task_is_dropped(session: orm.Session, name: str) -> None:
    """Log a warning if the session's transaction is closed without a commit, a rollback or an exception."""
    transaction: Any = session.get_transaction()
    if hasattr(transaction, "_raftcoord_has_task"):
        return

    def close(*args: Any, **options: Any) -> None:
        if transaction.is_active and sys.exception() is None:
            warn_once(
                _log,
                f"the task {name} will not run, because no commit followed it. Schedule it before commit(), or call "
                "rollback() if the request has failed",
            )
        original(*args, **options)
        vars(transaction).pop("close", None)  # the cycle would keep the session in memory

    original, transaction.close, transaction._raftcoord_has_task = transaction.close, close, True


class TwoPhaseEvents:
    """Fires the two-phase events for a session's branches. SQLAlchemy does that only with ``twophase=True``."""

    def __init__(self) -> None:
        self._open: dict[Connection, tuple[object, bool]] = {}
        """The xid of each branch that has not ended, and whether it is prepared."""

    def begin(self, connection: Connection, xid: object) -> None:
        internals.fire_connection_event(connection, "begin_twophase", xid)
        self._open[connection] = xid, False

    def prepare(self) -> None:
        for connection, (xid, _) in list(self._open.items()):
            internals.fire_connection_event(connection, "prepare_twophase", xid)
            if connection not in self._open:  # a listener has rolled back
                return
            self._open[connection] = xid, True

    def discard(self, connection: Connection) -> None:
        if arguments := self._open.pop(connection, None):
            internals.fire_connection_event(connection, "rollback_twophase", *arguments)

    def end(self, name: str, finish: Callable[..., None], /, *args: Any, **options: Any) -> None:
        """Fire the event ``name`` for the open branches, and then call ``finish``, even if a listener raises."""
        try:
            ended, self._open = self._open, {}
            for connection, arguments in ended.items():
                internals.fire_connection_event(connection, name, *arguments)
        finally:
            finish(*args, **options)


class _RowValues(dict[str, Any]):
    """A row's saved values. Unlike a plain dictionary, it can be the target of a weak reference."""


_shared_values: Final = WeakValueDictionary[tuple[int, Any], _RowValues]()
"""The saved values, keyed by the id of their ExpiredValues and by the row's identity."""


class ExpiredValues:
    """The values that a view's ``commit()`` has expired before the real commit.

    Listeners for ``after_commit`` cannot load them, and rely on SQLAlchemy expiring them only afterwards.
    """

    def __init__(self) -> None:
        self.saved: WeakKeyDictionary[orm.InstanceState[Any], dict[str, Any]] = WeakKeyDictionary()
        """Each object's values. The value of a relationship is a list of WeakObject."""
        self._lent: list[tuple[orm.InstanceState[Any], set[str]]] = []
        self._overwritten = WeakKeyDictionary[orm.SessionTransaction, list[tuple[_RowValues, dict[str, Any]]]]()
        """The rows that were flushed in each savepoint, with their earlier values."""
        self._members: dict[Any, WeakObject] = {}
        """The most recently saved object for each row in a relationship, keyed by the row's identity."""

    def save(self, session: orm.Session) -> None:
        if not all(map(_is_own, internals.get_listeners(session, "after_commit"))):
            self._save_states(session.identity_map.all_states())

    def save_flushed(self, session: orm.Session) -> None:
        """Update the saved values after a later flush, because its objects may be released before the commit."""
        if not self.saved:
            return
        states = [orm.attributes.instance_state(each) for each in session.dirty]
        savepoint = session.get_nested_transaction()
        while savepoint is not None and savepoint.parent is not None:
            self._overwritten.setdefault(savepoint, []).extend((row, dict(row)) for row in map(self._get_row, states))
            savepoint = savepoint.parent
        self._save_states(states)

    def discard_flushed(self, savepoint: orm.SessionTransaction) -> None:
        """Put back the values that were saved before a savepoint that has been rolled back."""
        for row, earlier in reversed(self._overwritten.pop(savepoint, [])):
            row.clear()
            row.update(earlier)

    def _get_row(self, state: Any) -> _RowValues:
        return _shared_values.setdefault((id(self), state.key), _RowValues())

    def clear(self) -> None:
        self.saved.clear()
        self._overwritten.clear()
        self._members.clear()

    def restore_unmapped(self, session: orm.Session, state: Any) -> None:
        """Give a newly loaded object the unmapped attributes of the one that the view's ``commit()`` has released.

        The listeners have not run yet, and may need those attributes, such as a list of events to publish.
        """
        member = self._members.get(state.key)
        if member is not None and member.is_released:
            missing = [each.key for each in member.referents if each.key not in session.identity_map]
            member.copy_unmapped(state.obj(), session, overwrite=True)
            for key in missing:  # the copy has created these objects without a query, so no reconstructor has run
                if (referent := session.identity_map.get(key)) is not None:
                    self.restore_unmapped(session, orm.attributes.instance_state(referent))
            self._track(state)

    def track_revived(self, states: Iterable[Any]) -> None:
        """Continue to track the objects that a lock has released and revived."""
        for state in states:
            if state.key in self._members:
                self._track(state)

    def _track(self, state: Any) -> None:
        instance = state.obj()  # this reference keeps it in memory until it is tracked
        if instance is not None and state.persistent:
            member = self._members[state.key] = WeakObject(state)
            member.save_again_on_release()  # the view may still remove events, which must not come back
            for each in member.referents:
                if each.key not in self._members:
                    self._track(each.state)

    def _get_member(self, session: orm.Session, member: WeakObject) -> Any:
        newest = self._members.get(member.key, member) if member.is_released else member
        return newest.get_or_create(session, overwrite=False)

    def _save_states(self, states: list[Any]) -> None:
        for state in states:
            values = {name: value for name, value in state.dict.items() if name in state.manager}
            for each in loaded_objects.list_loaded_relationships(state, values):
                values[each.key] = [WeakObject(member) for member in loaded_objects.list_related(state, each)]
                for member in values[each.key]:
                    self._track(member.state)
            if state.key in self._members:
                self._track(state)
            # All objects for one row share their values, so that the newest ones are lent.
            self.saved[state] = self._get_row(state)
            self.saved[state].update(values)

    def lend(self, session: orm.Session) -> None:
        """Put back the values that have not been loaded again."""
        pending = [(state, state.obj()) for state in self.saved if state.obj() is not None]
        seen = {state for state, _ in pending}
        relationships = []
        for original, instance in pending:  # the loop appends the replacements of released objects
            state = orm.attributes.instance_state(instance)
            saved = self.saved.get(original, {})
            missing = {name: value for name, value in saved.items() if name not in state.dict}
            self._lent.append((state, set(missing)))
            for each in loaded_objects.list_loaded_relationships(state, saved):
                members = [self._get_member(session, member) for member in saved[each.key]]
                for weak in (one for member in saved[each.key] for one in (member, *member.referents)):
                    if weak.state not in seen:
                        seen.add(weak.state)
                        pending.append((weak.state, self._get_member(session, weak)))
                if missing.pop(each.key, None) is not None:
                    relationships.append((state, each.key, members))
            state.dict.update(missing)
        for state, name, related in relationships:  # last, because a dictionary's keys come from its members' columns
            loaded_objects.set_related(state, name, related)

    def end_loan(self, *, keep: bool) -> None:
        lent, self._lent = self._lent, []
        for state, names in () if keep else lent:
            for name in names & state.unmodified:
                state.dict.pop(name, None)


class DelayedEvents:
    """The commit or rollback events of one joined transaction. Create it before the joined function runs."""

    def __init__(self, transaction: orm.SessionTransaction, defer: Callable[[Hook], None], *, is_async: bool) -> None:
        self.transaction = transaction
        self._session, self._defer = transaction.session, defer
        self._loop = asyncio.get_running_loop() if is_async else None
        self._earlier_info = {
            key: copy.copy(value) if isinstance(value, list | set | dict) else value
            for key, value in self._session.info.items()
        }
        self._listeners: dict[str, list[Callable[..., object]]] = {}
        self._ended = [transaction]
        self._is_waiting = False
        """Whether the listeners are scheduled, and have not started."""
        self._is_muting = False
        """Whether the listeners were scheduled, and the session has not begun other work."""
        self._mutex = threading.RLock()

    @property
    def uses_session(self) -> bool:
        """Whether listeners are still going to receive the request's session."""
        with self._mutex:
            return self._is_waiting

    def wait_for_caller(self) -> None:
        """Schedule the listeners, if there are any. Call this after the prepare."""
        self._listeners = {
            name: [each for each in internals.get_listeners(self._session, name) if not _is_own(each)]
            for name in _DELAYED_EVENTS
        }
        if any(self._listeners.values()):
            self._is_waiting = self._is_muting = True
            context = contextvars.copy_context()
            self._defer(lambda is_committed: context.run(self._on_outcome, is_committed))

    @contextmanager
    def muted(self, transaction: orm.SessionTransaction) -> Iterator[None]:
        """End ``transaction`` without the application's listeners, and without expiring the objects that they read.

        This also applies to the empty transactions that follow the prepare, as when a dependency commits.
        """
        session, names = transaction.session, {"before_commit", *_DELAYED_EVENTS}
        if not self._is_muting or session.new or session.dirty or session.deleted:
            yield
            return
        if transaction not in self._ended:
            if self._is_waiting:
                self._ended.append(transaction)
            else:
                names.remove("after_transaction_end")
        expires, session.expire_on_commit = session.expire_on_commit, False
        try:
            with internals.filter_listeners(session, names, _is_own):
                yield
        finally:
            session.expire_on_commit = expires

    def leave_session(self) -> None:
        """Move the request's ``info`` to a substitute, so that the session's next commit does not act on it."""
        with self._mutex:
            self._is_muting = False
            if self._is_waiting:
                session, self._session = self._session, orm.Session()
                vars(self._session).update({**vars(session), **vars(self._session)})  # the application's attributes
                self._session.info, session.info = session.info, self._earlier_info

    def _on_outcome(self, is_committed: bool | None) -> None:
        if is_committed is None:
            return
        if self._loop is None:
            self._fire(is_committed)
        else:
            user_code.run_in_loop(self._loop, internals.greenlet_spawn(self._fire, is_committed))

    def _fire(self, is_committed: bool) -> None:
        def fire(name: str, *arguments: Any) -> None:
            for listener in self._listeners[name]:
                listener(self._session, *arguments)

        with self._mutex:
            self._is_waiting, was_muting = False, self._is_muting
            try:
                fire("after_commit" if is_committed else "after_rollback")
                for each in self._ended:
                    fire("after_transaction_end", each)
                if not is_committed:
                    fire("after_soft_rollback", self.transaction)
            finally:  # the request has ended, so nothing else would return a connection that a listener has taken
                if was_muting and not self._is_muting:
                    self._session.close()


def _is_own(listener: object) -> bool:
    return str(getattr(listener, "__module__", "")).startswith("raftcoord.")

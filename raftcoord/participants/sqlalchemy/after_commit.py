"""Delays the ``after_commit`` listeners of a function's sessions until the request has committed.

A session's ``commit`` only releases a savepoint. Each one is recorded with what its listeners would have found: the
context variables, the objects' values, and the data that the application keeps on the session.
"""

import copy
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, attributes

from raftcoord.participants.sqlalchemy.checkout import Checkout

_OWN_ATTRIBUTES: Final = frozenset(dir(Session()))
"""The attributes that belong to SQLAlchemy."""


type _Scope = Callable[[], AbstractContextManager[object]]


@dataclass
class _Assignment:
    """An attribute of a session, or an entry of its ``info``. Listeners collect their work in these."""

    store: dict[Any, Any]
    key: object
    value: Any
    items: Any = ()
    """For a container, a copy from the latest commit."""

    def is_intact(self) -> bool:
        if self.key not in self.store or self.store[self.key] is not self.value:
            return False
        return not self.items or set(map(id, self.items)) <= set(map(id, self.value))


class _DelayedListeners:
    """Replaces a session's ``after_commit`` listeners. ``event.listen`` still reaches the original collection."""

    def __init__(self, listeners: Any, connection: Checkout, scope: _Scope) -> None:
        self._listeners = listeners
        self._connection = connection
        self._scope = scope
        self._data: dict[object, _Assignment] = {}
        """The session's data at its latest commit."""
        self._objects: list[tuple[object, dict[str, object]]] = []
        """The objects of all commits, with their values. It is emptied when the first one's listeners run."""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._listeners, name)

    def __iter__(self) -> Iterator[Any]:
        yield from self._listeners

    def __call__(self, session: Session) -> None:
        # A plain session calls them for a savepoint too. A second session can outlive the request.
        is_due = session.in_nested_transaction() or self._connection.closed
        delayed = []
        for listener in self._listeners:
            if is_due or str(getattr(listener, "__module__", "")).startswith("raftcoord."):
                listener(session)
            else:
                delayed.append(listener)
        if delayed:
            self._record_commit(session, delayed)

    def _record_commit(self, session: Session, listeners: list[Callable[[Session], object]]) -> None:
        assignments = self._update_data(session)
        loaded = [(each, dict(vars(each))) for each in session.identity_map.values()]
        self._objects += loaded

        def fire() -> None:
            if self._data:  # the first commit's listeners must not find the data of later ones
                self._update_data(session)
                for each in self._data.values():
                    del each.store[each.key]
                self._data = {}
            for each in assignments:
                each.store[each.key] = each.value
            for instance, values in self._objects + loaded:  # a list in the data can also contain later objects
                _restore_object(session, instance, values)
            self._objects = []
            with self._scope():
                for listener in listeners:
                    listener(session)
            session.expunge_all()

        self._connection.after_commit.append(partial(copy_context().run, fire))

    def _update_data(self, session: Session) -> list[_Assignment]:
        """Return the data that is new since the last commit. That commit's listeners take the rest, if they need it."""
        earlier = self._data
        self._data = {}
        for store, keys in (session.info, session.info), (vars(session), vars(session).keys() - _OWN_ATTRIBUTES):
            self._data |= {(id(store), key): _Assignment(store, key, store[key]) for key in keys}
        for place, each in earlier.items():
            if each.is_intact():
                self._data[place] = each
            elif each.items:  # for example, the listener of a later rollback has cleared it
                each.value = each.items
        for each in self._data.values():
            if isinstance(each.value, list | set | dict):
                each.items = copy.copy(each.value)
        return [each for place, each in self._data.items() if each is not earlier.get(place)]


def _restore_object(session: Session, instance: object, values: dict[str, object]) -> None:
    """Undo the session's expiry and close. ``Session.add`` would cascade, and begin a transaction."""
    state = attributes.instance_state(instance)
    if state.key is not None and state.session in (None, session):
        vars(instance).update(values)
        session.identity_map.replace(state)
        state.session_id = session.hash_key


def delay_listeners(session: Any, connection: Checkout, scope: _Scope = nullcontext) -> None:
    """Make the session's commits add their listeners to ``connection.after_commit``. They run inside ``scope``."""
    listeners = session.dispatch.after_commit
    if not isinstance(listeners, _DelayedListeners):
        session.dispatch.after_commit = _DelayedListeners(listeners.for_modify(session.dispatch), connection, scope)


@event.listens_for(Session, "after_begin")
def _delay_for_second_session(session: Session, transaction: object, connection: Connection) -> None:
    if isinstance(connection, Checkout):
        delay_listeners(session, connection)

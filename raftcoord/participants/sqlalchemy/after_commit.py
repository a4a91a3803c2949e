"""Delays the end of a session's transaction, as its ``after_commit`` listeners see it, until the request has ended.

A session's ``commit`` only releases a savepoint. From then on, the listeners receive no events, so that the data that
they have collected stays as it is. That data cannot describe a second transaction, so the function can only read.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from contextvars import copy_context
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction, attributes

from raftcoord._internal.concurrency.user_code import is_own_function
from raftcoord.participants.sqlalchemy.checkout import Checkout

_BOUNDARY_EVENTS: Final = ("after_transaction_create", "after_begin", "before_commit", "after_transaction_end")
_ROLLBACK_EVENTS: Final = ("after_rollback", "after_soft_rollback")

type _Scope = Callable[[], AbstractContextManager[object]]


class _Diverted:
    """Passes one of a session's events to ``delay``. ``event.listen`` still reaches the original collection."""

    def __init__(self, session: Any, name: str, delay: _Delay) -> None:
        self.original = getattr(session.dispatch, name).for_modify(session.dispatch)
        self.delay = delay
        setattr(session.dispatch, name, self)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)

    def __iter__(self) -> Iterator[Any]:
        yield from self.original

    def __call__(self, *arguments: Any) -> None:
        for listener in filter(is_own_function, self.original):
            listener(*arguments)
        self.delay.receive(self.original, *arguments)


class _Delay:
    """The events of one session in one request."""

    def __init__(self, session: Any, connection: Checkout, scope: _Scope) -> None:
        self._session = session
        self._connection = connection
        self._scope = scope
        self._writes_at_hold: int | None = None
        self._diverted = [_Diverted(session, "after_commit", self)]

    def __enter__(self) -> None:
        """Enclose the function, whose exception the listeners must receive as a rollback."""

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        if error is not None:
            self._hold()

    def receive(self, listeners: Any, *arguments: Any) -> None:
        if self._writes_at_hold is not None:
            if listeners.name in _ROLLBACK_EVENTS or self._connection.writes.kept > self._writes_at_hold:
                self._refuse("writes or rolls back")
            if listeners.name == "after_begin" and not all(map(is_own_function, listeners)):  # it may reset their data
                self._refuse("begins a transaction with after_begin listeners")
                _call(listeners, *arguments)
        elif self._session.in_nested_transaction() or self._connection.closed:
            _call(listeners, *arguments)  # as after a plain savepoint. A second session can outlive the request.
        else:
            self._hold()

    def _refuse(self, action: str) -> None:
        self._connection.refusal = (
            f"the function {action} after commit(), but its session's after_commit listeners run only once, after "
            "the real commit, and could lose their data. Call flush() instead of commit(). A listener that collects "
            "objects must then do so in after_flush, not in before_commit"
        )

    def _hold(self) -> None:
        """Withhold the session's events until the request ends, if the application has ``after_commit`` listeners."""
        session = self._session
        if self._writes_at_hold is not None or all(map(is_own_function, session.dispatch.after_commit)):
            return
        self._writes_at_hold = self._connection.writes.kept
        self._diverted += [_Diverted(session, name, self) for name in _BOUNDARY_EVENTS + _ROLLBACK_EVENTS]
        loaded = [(each, dict(vars(each))) for each in session.identity_map.values()]
        end = partial(self._end, session.get_transaction(), loaded)
        self._connection.endings.append(partial(copy_context().run, end))

    def _end(self, root: SessionTransaction | None, loaded: list[tuple[object, Any]], is_committed: bool) -> None:
        session = self._session
        dispatch = session.dispatch
        for each in self._diverted:
            setattr(dispatch, each.name, each.original)
        with self._scope(), ExitStack() as afterwards:
            afterwards.callback(session.expunge_all)
            if root is not None:
                if not is_committed:
                    afterwards.callback(_call, dispatch.after_soft_rollback, session, root)
                afterwards.callback(_call, dispatch.after_transaction_end, session, root)
            for instance, values in loaded if is_committed else ():
                _restore_object(session, instance, values)
            _call(dispatch.after_commit if is_committed else dispatch.after_rollback, session)


def _call(listeners: Any, *arguments: Any) -> None:
    for listener in listeners:
        if not is_own_function(listener):
            listener(*arguments)


def _restore_object(session: Session, instance: object, values: dict[str, object]) -> None:
    """Undo the session's expiry and close. ``Session.add`` would cascade, and begin a transaction."""
    state = attributes.instance_state(instance)
    if state.key is not None and state.session in (None, session):
        vars(instance).update(values)
        session.identity_map.replace(state)
        state.session_id = session.hash_key


def delay_listeners(session: Any, connection: Checkout, scope: _Scope = nullcontext) -> _Delay:
    """Make the session's commit add its listeners to ``connection.endings``. They run inside ``scope``."""
    listeners = session.dispatch.after_commit
    return listeners.delay if isinstance(listeners, _Diverted) else _Delay(session, connection, scope)


@event.listens_for(Session, "after_begin")
def _delay_for_second_session(session: Session, transaction: object, connection: Connection) -> None:
    if isinstance(connection, Checkout):
        delay_listeners(session, connection)

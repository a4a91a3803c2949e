"""Refuses a function on which the listeners of its SQLAlchemy engine depend, as they do if they select its tenant.

A plain session runs the ``checkout``, ``engine_connect`` and ``begin`` listeners at its first statement. In a request
they run before the function, because raftcoord's own statements need the role or schema that they select. They cannot
run again in the open transaction, since they may begin or commit one.

They are therefore called with stand-ins for the connection, which record their statements and send nothing: once before
the function, and again where a plain session would call them. If the statements differ, the function is refused.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import Context, copy_context
from itertools import zip_longest
from typing import Any, Final

from sqlalchemy import ClauseElement, Dialect, Engine

from raftcoord.errors import LocalProtocolError
from raftcoord.participants.checkout import Checkout

_PLAIN_TYPES: Final = (str, bytes, int, float, type(None), Dialect, Engine)
"""The attributes that a stand-in returns unchanged."""
_NOTHING: Final = object()


class _StandIn:
    """Has the attributes of ``real``, but records calls and assignments in ``log``. Its results are empty."""

    def __init__(self, log: list[object], real: object = _NOTHING, name: str = "") -> None:
        vars(self).update(_log=log, _real=real, _name=name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._real)

    def __getattr__(self, name: str) -> Any:
        value: Any = _NOTHING if self._real is _NOTHING else getattr(self._real, name)
        if isinstance(value, _PLAIN_TYPES) or name == "get_execution_options":
            return value
        copy = dict(value) if isinstance(value, dict) else _StandIn(self._log, value, name)
        return vars(self).setdefault(name, copy)

    def __setattr__(self, name: str, value: object) -> None:
        self._log.append((name, _describe(value)))
        vars(self)[name] = value

    def __call__(self, *arguments: object, **keywords: object) -> _StandIn:
        self._log.append((self._name, _describe(arguments), _describe(keywords)))
        return _StandIn(self._log)

    def __getitem__(self, key: object) -> _StandIn:
        return self

    def __iter__(self) -> Iterator[object]:
        return iter(())

    def __bool__(self) -> bool:
        return self._real is not _NOTHING

    def __enter__(self) -> _StandIn:
        return self

    def __exit__(self, *error: object) -> None:
        pass

    def __repr__(self) -> str:
        return "<raftcoord's stand-in>"


def _describe(value: Any) -> object:
    """Return a value that is equal for equal statements and parameters."""
    if type(value) is _StandIn:
        return None
    if isinstance(value, ClauseElement):
        compiled = value.compile()
        return str(compiled), _describe(compiled.params)
    if isinstance(value, dict):
        return _describe(list(value.items()))
    if isinstance(value, list | tuple):
        return [_describe(each) for each in value]
    has_address = callable(value) or repr(value) == object.__repr__(value)
    return type(value).__name__ if has_address else repr(value)


def _call(context: Context, log: list[object], listeners: Any, *arguments: object) -> None:
    for listener in listeners:
        try:
            context.run(listener, *arguments)
        except Exception as error:  # it may need a real result
            log.append(type(error))


def _record(connection: Checkout, checkins: ExitStack) -> list[object]:
    """Return what the listeners would send now. To them, this is another checkout, which ``checkins`` ends."""
    log: list[object] = []
    context = copy_context()
    pooled: Any = connection.connection
    pool = connection.engine.pool
    if pool.dispatch.checkout:
        driver = _StandIn(log, pooled.dbapi_connection)
        record = _StandIn(log, pooled._connection_record)  # SQLAlchemy has only this private name
        _call(context, log, pool.dispatch.checkout, driver, record, _StandIn(log, pooled))
        checkins.callback(_call, context, [], pool.dispatch.checkin, driver, record)
    stand_in = _StandIn(log, connection)
    _call(context, log, connection.engine.dispatch.engine_connect, stand_in)
    _call(context, log, connection.engine.dispatch.begin, stand_in)
    return log


@contextmanager
def refuse_dependent_listeners(connection: Checkout, checkins: ExitStack) -> Iterator[None]:
    """Raise LocalProtocolError if the block changes what the listeners do, even if it catches the error.

    The caller must close ``checkins`` after the request, because a ``checkin`` listener may clear the function's state.
    """
    engine = connection.engine
    if not (engine.pool.dispatch.checkout or engine.dispatch.engine_connect or engine.dispatch.begin):
        yield
        return
    expected = _record(connection, checkins)
    refusals = []

    def compare() -> None:
        if not connection.in_transaction() or connection.invalidated:
            return  # the statement fails anyway
        found = _record(connection, checkins)
        if found == expected:
            return
        # A statement that changes at each call, for example because it has a random id, does not count.
        calls = zip_longest(expected, found, _record(connection, checkins))
        if any(before != now == again for before, now, again in calls):
            refusals.append(_make_error())
            raise refusals[-1]

    connection.before_transaction = compare
    try:
        yield
    finally:
        connection.before_transaction = None
        if refusals:
            raise refusals[0]


def _make_error() -> LocalProtocolError:
    return LocalProtocolError(
        "a checkout, engine_connect or begin listener depends on a value that the function has set, such as its "
        "tenant, but those listeners run before a participant's function. Nothing was stored. Move that code to the "
        "session's after_begin listener"
    )

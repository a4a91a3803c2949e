"""Reports a connection's errors and reconnections to raftcoord before the user's code continues.

Each function is a context manager. ``on_error`` receives the driver's exception, which is then raised unchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from typing import Any, Final

OnError = Callable[[Exception], None]

_CURSOR_METHODS: Final = ("execute", "executemany", "callproc", "nextset", "fetchone", "fetchmany", "fetchall", "close")


def _wrap(function: Callable[..., Any], on_error: OnError) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return function(*arguments, **keywords)
        except Exception as error:
            on_error(error)
            raise

    return call


@contextmanager
def _override(connection: Any, methods: dict[str, Callable[..., Any]]) -> Iterator[None]:
    earlier = {name: vars(connection)[name] for name in methods if name in vars(connection)}
    vars(connection).update(methods)
    try:
        yield
    finally:
        for name in methods:
            vars(connection).pop(name, None)
        vars(connection).update(earlier)


@contextmanager
def watch_methods(connection: Any, names: Sequence[str], on_error: OnError) -> Iterator[None]:
    """Watch the methods through which a driver that is written in Python reads every response."""
    with _override(connection, {name: _wrap(getattr(connection, name), on_error) for name in names}):
        yield


@contextmanager
def watch_reconnects(connection: Any, on_reconnect: Callable[[], object]) -> Iterator[None]:
    """Call ``on_reconnect`` after each successful call of the connection's ``reconnect``."""
    open_again = connection.reconnect

    def reconnect() -> None:
        open_again()
        on_reconnect()

    with _override(connection, {"reconnect": reconnect}):
        yield


@contextmanager
def watch_cursors(connection: Any, on_error: OnError) -> Iterator[None]:
    """Watch the cursors that the block opens, for a driver that reads its responses in C."""
    while hasattr(connection, "__wrapped__"):  # a tracing proxy shares its attributes with the connection
        connection = connection.__wrapped__
    open_cursor = connection.cursor

    @cache
    def make_subclass(base: type) -> type:
        return type(base.__name__, (base,), {name: _wrap(getattr(base, name), on_error) for name in _CURSOR_METHODS})

    def cursor(*arguments: Any, **keywords: Any) -> Any:
        made = open_cursor(*arguments, **keywords)
        made.__class__ = make_subclass(made.__class__)
        return made

    with _override(connection, {"cursor": cursor}):
        yield

"""Reports a connection's statements, errors and reconnections to raftcoord before the user's code continues.

Each public function is a context manager. ``on_error`` receives the driver's exception, which is then raised unchanged.
``on_start`` is called before a statement is sent.
"""

import inspect
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any, Final

OnError = Callable[[Exception], None]
OnStart = Callable[[], None]
OnAsyncStart = Callable[[], Awaitable[None]]

_SENDING_METHODS: Final = ("execute", "executemany", "callproc", "copy_from", "copy_to", "copy_expert")
_READING_METHODS: Final = ("nextset", "fetchone", "fetchmany", "fetchall", "close")
_NAMED_CURSOR_METHODS: Final = ("fetchone", "fetchmany", "fetchall", "scroll", "__next__")
"""The methods in which a named cursor of psycopg2 sends a statement."""


def _report_errors(function: Callable[..., Any], on_error: OnError) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        try:
            return function(*arguments, **keywords)
        except StopIteration:
            raise
        except Exception as error:
            on_error(error)
            raise

    return call


def _report_start(function: Callable[..., Any], on_start: OnStart) -> Callable[..., Any]:
    def call(*arguments: Any, **keywords: Any) -> Any:
        on_start()
        return function(*arguments, **keywords)

    return call


def report_async_start(function: Callable[..., Awaitable[Any]], on_start: OnAsyncStart) -> Callable[..., Any]:
    async def call(*arguments: Any, **keywords: Any) -> Any:
        await on_start()
        return await function(*arguments, **keywords)

    return call


@contextmanager
def override(connection: Any, methods: dict[str, Callable[..., Any]]) -> Iterator[None]:
    """Replace methods of this one connection."""
    earlier = {name: vars(connection)[name] for name in methods if name in vars(connection)}
    vars(connection).update(methods)
    try:
        yield
    finally:
        for name in methods:
            vars(connection).pop(name, None)
        vars(connection).update(earlier)


def watch_methods(connection: Any, names: Sequence[str], on_error: OnError) -> AbstractContextManager[None]:
    """Watch the methods through which a driver that is written in Python reads every response."""
    return override(connection, {name: _report_errors(getattr(connection, name), on_error) for name in names})


def watch_starts(connection: Any, names: Sequence[str], on_start: OnStart) -> AbstractContextManager[None]:
    """Watch the methods through which a driver that is written in Python sends every statement."""
    return override(connection, {name: _report_start(getattr(connection, name), on_start) for name in names})


def watch_async_starts(connection: Any, name: str, on_start: OnAsyncStart) -> AbstractContextManager[None]:
    """Like ``watch_starts``, for one method of an asynchronous driver."""
    connection = inspect.unwrap(connection)
    return override(connection, {name: report_async_start(getattr(connection, name), on_start)})


def watch_reconnects(connection: Any, on_reconnect: Callable[[], object]) -> AbstractContextManager[None]:
    """Call ``on_reconnect`` after each successful call of the connection's ``reconnect``."""
    open_again = connection.reconnect

    def reconnect() -> None:
        open_again()
        on_reconnect()

    return override(connection, {"reconnect": reconnect})


def make_cursor_class(base: type, on_error: OnError, on_start: OnStart, *, is_named: bool = False) -> type:
    """Return a subclass of a driver's cursor class that reports its statements and errors."""
    senders = (*_SENDING_METHODS, *_NAMED_CURSOR_METHODS) if is_named else _SENDING_METHODS
    names = [name for name in (*_READING_METHODS, *senders) if hasattr(base, name)]
    methods = {name: _report_errors(getattr(base, name), on_error) for name in names}
    methods |= {name: _report_start(methods[name], on_start) for name in names if name in senders}
    return type(base.__name__, (base,), methods)


def watch_cursors(connection: Any, on_error: OnError, on_start: OnStart) -> AbstractContextManager[None]:
    """Watch the cursors that the block opens, for a driver that reads its responses in C."""
    connection = inspect.unwrap(connection)  # a tracing proxy shares its attributes with the connection
    open_cursor = connection.cursor

    @cache
    def make_subclass(base: type) -> type:
        return make_cursor_class(base, on_error, on_start)

    def cursor(*arguments: Any, **keywords: Any) -> Any:
        made = open_cursor(*arguments, **keywords)
        made.__class__ = make_subclass(made.__class__)
        return made

    return override(connection, {"cursor": cursor})

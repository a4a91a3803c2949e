"""Reports the statements and errors of PostgreSQL's synchronous drivers, as ``databases.error_hooks`` describes."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import cache
from typing import Any, Final

from raftcoord.databases import error_hooks
from raftcoord.databases.error_hooks import OnError, OnStart

_ACTIVE: Final = 1
"""PQTRANS_ACTIVE (libpq-fe.h)."""
_TIMEOUT_ROUTINE: Final = "ProcessInterrupts"
"""The server function that raises a lock timeout. NOWAIT has the same SQLSTATE, but is raised elsewhere."""


def is_lock_timeout(error: Any) -> bool:
    """Return whether any driver's error with the SQLSTATE lock_not_available comes from ``lock_timeout``."""
    fields = error.args[0] if error.args and isinstance(error.args[0], dict) else {}
    of_psycopg = getattr(getattr(error, "diag", None), "source_function", None)
    of_asyncpg = getattr(error, "server_source_function", None)
    of_pg8000 = fields.get("R")
    return (of_psycopg or of_asyncpg or of_pg8000) in (_TIMEOUT_ROUTINE, None)  # a proxy may omit the name


def watch_psycopg(connection: Any, on_error: OnError, on_start: OnStart) -> AbstractContextManager[None]:
    """Watch ``wait``, through which every cursor, COPY and pipeline exchanges its messages."""
    usual = connection.wait

    def wait(*arguments: Any, **keywords: Any) -> Any:
        if connection.pgconn.transaction_status != _ACTIVE:  # otherwise, an earlier statement is still running
            on_start()
        try:
            return usual(*arguments, **keywords)
        except Exception as error:
            on_error(error)
            raise

    return error_hooks.override(connection, {"wait": wait})


@contextmanager
def watch_pg8000(connection: Any, on_error: OnError, on_start: OnStart) -> Iterator[None]:
    """Watch the methods that send a statement, and ``handle_messages``, which reads its whole response."""
    with (
        error_hooks.watch_starts(connection, ["execute_simple", "execute_unnamed", "execute_named"], on_start),
        error_hooks.watch_methods(connection, ["handle_messages"], on_error),
    ):
        yield


@cache
def psycopg2_connection_class() -> Any:
    """Return a class whose connections accept attributes, so that their methods can be replaced."""
    from psycopg2.extensions import connection

    return type("connection", (connection,), {"__module__": connection.__module__})


@contextmanager
def watch_cursor_factory(connection: Any, on_open: OnStart) -> Iterator[None]:
    """Call ``on_open`` before psycopg2 opens a cursor of the default class. Its methods cannot be replaced."""
    from psycopg2.extensions import cursor

    usual = connection.cursor_factory

    def open_cursor(*arguments: Any) -> Any:
        on_open()
        return (usual or cursor)(*arguments)

    connection.cursor_factory = open_cursor
    try:
        yield
    finally:
        if connection.cursor_factory is open_cursor:
            connection.cursor_factory = usual


class Psycopg2Cursors:
    """Watches the cursors of a psycopg2 connection, which read their responses in C."""

    def __init__(self, connection: Any, on_error: OnError, on_start: OnStart) -> None:
        self._connection = connection
        self._on_error = on_error
        self._on_start = on_start
        self._classes: dict[tuple[type, bool], type] = {}

    def watch(self) -> AbstractContextManager[None]:
        """Watch the cursors that the block opens."""
        if type(self._connection) is not psycopg2_connection_class():
            return self._replace_default_class()
        open_cursor = self._connection.cursor

        def cursor(name: Any = None, cursor_factory: Any = None, *arguments: Any, **keywords: Any) -> Any:
            base = cursor_factory or self._connection.cursor_factory
            return open_cursor(name, self._get_subclass(base, is_named=name is not None), *arguments, **keywords)

        return error_hooks.override(self._connection, {"cursor": cursor})

    @contextmanager
    def _replace_default_class(self) -> Iterator[None]:
        """Watch a connection that the application has opened, except for cursors with their own ``cursor_factory``."""
        usual = self._connection.cursor_factory
        watched = self._connection.cursor_factory = self._get_subclass(usual, is_named=True)
        try:
            yield
        finally:
            if self._connection.cursor_factory is watched:
                self._connection.cursor_factory = usual

    def _get_subclass(self, base: Any, *, is_named: bool) -> Any:
        from psycopg2.extensions import cursor

        base = base or cursor
        if not isinstance(base, type):  # any callable can be a factory
            return base
        if (base, is_named) not in self._classes:
            made = error_hooks.make_cursor_class(base, self._on_error, self._on_start, is_named=is_named)
            self._classes[base, is_named] = made
        return self._classes[base, is_named]

"""Lets Django work on the Recorder of a SQLite branch.

Django uses its own cursor class to translate %s into ?. The Recorder does not accept that class, so the translation
is done here.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftcoord.databases.sqlite.recorder import Recorder


class RecordedConnection:
    """Adapts a SQLite branch's Recorder for Django, which uses it instead of the sqlite3 connection during a block."""

    _recorder: Recorder

    def __init__(self, recorder: Recorder) -> None:
        vars(self)["_recorder"] = recorder

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._recorder, name, value)

    def cursor(self, factory: object = None) -> RecordedCursor:
        """Return a cursor that accepts %s. The class that Django passes is ignored."""
        return RecordedCursor(self._recorder.cursor())

    def __getattr__(self, name: str) -> Any:
        return getattr(self._recorder, name)


class RecordedCursor:
    """Wraps a Recorder cursor to accept %s and %(name)s placeholders."""

    def __init__(self, cursor: Any) -> None:
        vars(self)["_cursor"] = cursor

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._cursor, name, value)

    def execute(self, query: str, params: Any = None) -> RecordedCursor:
        names = list(params) if isinstance(params, Mapping) else None
        sql = query if params is None else SQLiteCursorWrapper.convert_query(self, query, param_names=names)
        self._cursor.execute(sql, () if params is None else params)
        return self

    def executemany(self, query: str, param_list: Iterable[Any]) -> RecordedCursor:
        rows = list(param_list)
        names = list(rows[0]) if rows and isinstance(rows[0], Mapping) else None
        self._cursor.executemany(SQLiteCursorWrapper.convert_query(self, query, param_names=names), rows)
        return self

    def __iter__(self) -> Iterator[Any]:
        rows: Iterator[Any] = iter(self._cursor)
        return rows

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

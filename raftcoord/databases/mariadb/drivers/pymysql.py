"""The session for PyMySQL, which can send several queries in one write."""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from typing import Any, Final

from raftcoord._internal import versions
from raftcoord.databases import error_hooks
from raftcoord.databases.database import CONNECTION_NAME
from raftcoord.databases.mariadb import DATABASE, pipeline, results
from raftcoord.databases.mariadb.drivers.base import (
    COMBINABLE,
    INTERRUPTED_CODES,
    PROBE_TIMEOUT_S,
    WRITES,
    MariaDbSyncSession,
    translate_error,
)
from raftcoord.databases.mariadb.options import CHARSET
from raftcoord.databases.options import TlsMode, TlsOptions
from raftcoord.databases.protocols import ConnectionLost, Result, SqlError, Statement
from raftcoord.databases.session import OverlappingSession
from raftcoord.databases.timeouts import statement_timeout

_START: Final = DATABASE.statements.own.begin


class PyMySqlSession(MariaDbSyncSession, OverlappingSession):
    """A PyMySQL session. ``send`` and ``read_result`` are the two halves of PyMySQL's ``query``."""

    sending_methods = ("query",)
    private_names = (
        "autocommit_mode _sock _closed _execute_command _read_query_result _read_bytes _result _affected_rows"
    )
    _accepts_pipeline = False

    @classmethod
    def check_version(cls) -> None:
        import pymysql

        versions.require_minimum("PyMySQL", ".".join(map(str, pymysql.VERSION[:3])))  # __version__ imitates mysqlclient

    @classmethod
    def supports_option(cls, name: str, value: str) -> bool:
        return name == "ssl_key_password" or super().supports_option(name, value)

    @classmethod
    def _open_connection(cls, given: dict[str, Any], tls: TlsOptions | None) -> Any:
        import pymysql

        arguments = {
            "read_timeout": given["connect_timeout"],
            **given,
            "charset": CHARSET,
            "program_name": CONNECTION_NAME,
        }
        if tls is not None and tls.mode is TlsMode.DISABLED:
            arguments["ssl_disabled"] = True
        elif tls is not None:
            arguments["ssl"] = tls.create_ssl_context()
        made: Any = pymysql.connect(**arguments)
        versions.require_names(
            "PyMySQL", made, f"{cls.private_names} {pipeline.PRIVATE_NAMES} _read_timeout _read_packet"
        )
        made._read_timeout = given.get("read_timeout")  # the default was for connecting; statements may take longer
        return made

    def fileno(self) -> int:
        return int(self.connection._sock.fileno())

    def keep_result(self) -> AbstractContextManager[None]:
        return results.keep_result(self.connection)

    @contextlib.contextmanager
    def _watch_statements(self) -> Iterator[None]:
        with (
            error_hooks.watch_starts(self.connection, ["_execute_command"], self.record_start),
            error_hooks.watch_methods(self.connection, ["_read_packet"], self.record_error),
        ):
            yield

    def combine_statements(self) -> None:
        super().combine_statements()
        if self.at_once and not self.driver_begins:
            with statement_timeout(self, PROBE_TIMEOUT_S):  # a proxy may read only the first query
                responses = self._run_pipeline([_START, pipeline.compound_sql(["COMMIT"]), "ROLLBACK"])
            self._accepts_pipeline = all(isinstance(each, Result) for each in responses)

    def _can_use_pipeline(self, statements: Sequence[str]) -> bool:
        if not (self._accepts_pipeline and pipeline.is_idle(self.connection)):
            return False
        is_short = sum(map(len, statements)) <= pipeline.SQL_LENGTH_MAX
        return is_short and all(sql.startswith(COMBINABLE) for sql in statements)

    def can_share_commit(self) -> bool:
        """Galera can replay a COMMIT that has lost a conflict, so there it stays outside compound statements."""
        return super().can_share_commit() or (self._can_use_pipeline([]) and not self._is_galera)

    def can_chain(self, ahead: Sequence[str]) -> bool:
        return not (self._is_galera or self.has_early_snapshot) and self._can_use_pipeline(ahead)

    def execute(self, statement: Statement) -> Result:
        if statement.sql == "COMMIT" and not self._is_galera and self._can_use_pipeline(statement.ahead):
            return self._commit_and_end_request(statement.ahead)
        if statement.ahead and statement.ahead[0] == _START:
            rest = [*statement.ahead[1:], statement.sql]
            adds_counts = not statement.reads and any(sql.startswith(WRITES) for sql in rest[:-1])
            if self._can_use_pipeline(rest) and not adds_counts:
                started, response = self._run_pipeline([_START, pipeline.compound_sql(rest)])
                _raise_if_failed(started)
                return _raise_if_failed(response)
        return super().execute(statement)

    def _commit_and_end_request(self, ahead: Sequence[str]) -> Result:
        """Run ``ahead``, commit, and do the work of ``end_request``. Roll back if one of them fails."""
        committing = pipeline.compound_sql([*ahead, "COMMIT", *self._end_request_sql()])
        result = self._check_commit(self._run_pipeline([committing, "ROLLBACK"])[0])
        self._forget_request()
        return result

    def commit_and_begin(self, ahead: Sequence[str], make_opening: Callable[[], Statement]) -> Result | SqlError:
        self._holds_writes = False  # autocommit stays off. Turning it on would commit, even after ``ahead`` has failed
        ending = self._end_request_sql()
        self._forget_request()
        opening = make_opening()
        statements = [*ending, *opening.ahead[1:], opening.sql]  # so would START TRANSACTION
        queries = [pipeline.compound_sql([*ahead, "COMMIT"]), pipeline.compound_sql(statements)]
        committed, response = self._run_pipeline(queries)
        self._check_commit(committed)
        return response

    def _check_commit(self, response: Result | SqlError) -> Result:
        if isinstance(response, SqlError) and response.code in INTERRUPTED_CODES:
            raise ConnectionLost(f"{self._title} has interrupted a COMMIT: {response}")
        return _raise_if_failed(response)

    def _run_pipeline(self, queries: Sequence[str]) -> list[Result | SqlError]:
        """Send the queries in one write, and return the response to each. Raises ConnectionLost."""
        try:
            pipeline.send(self.connection, queries)
        except Exception as error:
            raise translate_error(error, None, self._title) from error
        return [self._read_response() for _ in queries]

    def _read_response(self) -> Result | SqlError:
        try:
            return pipeline.read_response(self.connection)
        except Exception as error:
            failure = translate_error(error, self._error_code(error), self._title)
            if isinstance(failure, ConnectionLost):
                raise failure from error
            failure.__cause__ = error
            return failure

    def _execute(self, statement: Statement) -> Result:
        if statement.reads:
            return super()._execute(statement)
        return Result([], None, self.connection.query(statement.sql))

    def send(self, statement: Statement) -> None:
        try:
            self.connection._execute_command(pipeline.COM_QUERY, statement.sql)
        except Exception as error:
            raise translate_error(error, self._error_code(error), self._title) from error

    def read_result(self, statement: Statement) -> Result:
        try:
            return Result([], None, self.connection._read_query_result())
        except Exception as error:
            raise translate_error(error, self._error_code(error), self._title) from error

    def close(self) -> None:
        """Close the connection in such a way that a second ``close()`` does not raise.

        PyMySQL closes the connection again at the end of ``with connection:``. Its "Already closed" error would hide an
        InDoubt exception.
        """
        super().close()
        self.connection._closed = False

    def _new_cursor(self) -> Any:
        from pymysql.cursors import Cursor

        return self.connection.cursor(Cursor)


def _raise_if_failed(response: Result | SqlError) -> Result:
    if isinstance(response, SqlError):
        raise response
    return response

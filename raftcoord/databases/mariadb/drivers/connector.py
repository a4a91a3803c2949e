"""The session for mysql-connector."""

import contextlib
import ctypes
import secrets
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from raftcoord._internal import versions
from raftcoord.databases import error_hooks
from raftcoord.databases.database import CONNECTION_NAME
from raftcoord.databases.mariadb.drivers.base import MariaDbSyncSession, tls_files
from raftcoord.databases.mariadb.options import CHARSET
from raftcoord.databases.options import TlsMode, TlsOptions
from raftcoord.databases.protocols import (
    UNFINISHED_RESULT,
    UNFINISHED_RESULT_MESSAGE,
    BranchEnded,
    ConnectionLost,
    Result,
    SqlError,
    Statement,
)
from raftcoord.databases.session import NO_BRANCH
from raftcoord.databases.timeouts import borrow_socket, shut_down_socket
from raftcoord.errors import Unavailable
from raftcoord.types import Branch


class ConnectorSession(MariaDbSyncSession):
    """A MySQL Connector/Python session. Supports the C extension and pooled connections."""

    private_names = "_autocommit _handshake"
    _mode_attribute = "_autocommit"
    _may_have_unread_response = False

    def __init__(self, connection: Any, branch: Branch = NO_BRANCH) -> None:
        self._inner = getattr(connection, "_cnx", connection)
        if self._inner is connection and type(connection).__name__ == "PooledMySQLConnection":
            versions.require_names("mysql-connector-python", connection, "_cnx")
        super().__init__(connection, branch)

    @property
    def physical_connection(self) -> Any:
        return self._inner

    @classmethod
    def supports_option(cls, name: str, value: str) -> bool:
        return name not in ("ssl_capath", "ssl_cipher") and super().supports_option(name, value)

    @classmethod
    def _open_connection(cls, given: dict[str, Any], tls: TlsOptions | None) -> Any:
        if tls is not None and tls.mode is TlsMode.DISABLED:
            given = {**given, "ssl_disabled": True}
        elif tls is not None:
            given = {**given, **{f"ssl_{name}": value for name, value in tls_files(tls).items()}}
            given["ssl_verify_cert"] = tls.mode >= TlsMode.VERIFY_CA
            given["ssl_verify_identity"] = tls.mode is TlsMode.VERIFY_IDENTITY
        given = {**given, "conn_attrs": {"program_name": CONNECTION_NAME}}
        connect = import_module("mysql.connector").connect
        return connect(**given, charset=CHARSET, collation=f"{CHARSET}_general_ci", use_pure=True)

    def _server_version(self) -> str:
        return str(self._inner._handshake["server_version_original"])

    def is_autocommit(self) -> bool:
        return bool(self._inner._autocommit)  # the public property sends a query

    def commits_each_statement(self) -> bool:
        """Return whether autocommit is on and no transaction is open.

        The mode is read from the server, because the driver does not track ``SET autocommit``.
        """
        return not self._inner.in_transaction and bool(self._inner.autocommit)

    def _session_id(self) -> object:
        return self._inner.connection_id

    def can_roll_back(self, error: Exception) -> bool:
        # In release 9.2, the C extension reports the errors of prepared statements without their codes.
        lacks_code = self._error_code(error) == -1 and type(error.__cause__).__name__ == "MySQLInterfaceError"
        return lacks_code or super().can_roll_back(error)

    def _reports_transaction(self) -> bool:
        return bool(self._inner.in_transaction)

    @contextlib.contextmanager
    def _watch_statements(self) -> Iterator[None]:
        readers = ["cmd_query", "next_result"] if hasattr(self._inner, "_cmysql") else ["_handle_result"]
        with (
            error_hooks.watch_starts(self.connection, ["cmd_query", "cmd_stmt_execute"], self.record_start),
            error_hooks.watch_methods(self.connection, [*readers, "cmd_stmt_execute", "get_rows"], self.record_error),
        ):
            yield

    def on_application_done(self) -> None:
        """Make the next statement check for an unread response first.

        The pure Python driver leaves a response unread if a signal interrupts it.
        """
        self._may_have_unread_response = not hasattr(self._inner, "_cmysql")

    def execute(self, statement: Statement) -> Result:
        if self.branch is NO_BRANCH and self._inner.have_next_result:
            # After a CALL, the driver would return the procedure's next result as the response to this statement.
            # Its flag alone does not show that, because it also stays set if an error has ended the results.
            self._probe_for_unread_response(SqlError(UNFINISHED_RESULT, UNFINISHED_RESULT_MESSAGE))
        if self._may_have_unread_response:
            self._probe_for_unread_response(
                ConnectionLost("a statement on this connection was interrupted, and its response was not read")
            )
        return super().execute(statement)

    def _execute(self, statement: Statement) -> Result:
        result = super()._execute(statement)
        if self.branch is NO_BRANCH and self._inner.have_next_result:  # a script or CALL in a participant's schema
            with contextlib.closing(self._new_cursor()) as cursor:
                while cursor.nextset():
                    pass
        return result

    def _probe_for_unread_response(self, error: Exception) -> None:
        """Raise ``error`` if a query receives an earlier statement's response. Later statements then fail too."""
        self._may_have_unread_response = True
        probe = secrets.randbits(62)
        rows = []
        with contextlib.suppress(SqlError):
            rows = list(super().execute(Statement(f"SELECT {probe}", reads=True)).rows)
        if rows != [(probe,)]:
            raise error
        self._may_have_unread_response = False

    def has_unfinished_result(self) -> bool:
        return bool(self._inner.unread_result or self._inner.have_next_result or self._has_more_results())

    def _has_more_results(self) -> bool:
        return hasattr(self._inner, "_cmysql") and bool(self._inner.more_results)

    def check_not_released(self) -> None:
        if getattr(self.connection, "_cnx", self._inner) is None:
            raise BranchEnded("its connection was returned to the pool inside the block; return it after the block")

    def is_closed(self) -> bool:
        """Return whether the connection is closed or back in its pool. Unlike ``is_connected``, this sends no ping."""
        inner = getattr(self.connection, "_cnx", self._inner)  # None after it was returned to its pool
        if (extension := getattr(inner, "_cmysql", None)) is not None:
            return not extension.connected()
        sock = getattr(getattr(inner, "_socket", None), "sock", None)
        return sock is None or sock.fileno() < 0

    def check_fit(self) -> None:
        super().check_fit()
        if self.fileno() < 0:
            if not self._inner.is_connected():
                raise Unavailable(str(self.cannot_enlist_error("is closed", "open a new one")))
            raise self.cannot_enlist_error(
                "does not expose its socket, so timeouts cannot be enforced", "open it with use_pure=True"
            )

    def fileno(self) -> int:
        return -1 if self.is_closed() else self._socket_fileno()

    def _socket_fileno(self) -> int:
        if not hasattr(self._inner, "_cmysql"):
            return int(self._inner._socket.sock.fileno())
        return _c_extension_fileno(self._inner)

    def close(self) -> None:
        """Disconnect from the server.

        A pool would only reset the session, which would still hold its prepared branch.
        """
        self._resume_autocommit(is_closing=True)
        with contextlib.suppress(Exception):
            if not ConnectorSession(self._inner).is_closed():  # a connection back in the pool may still hold the branch
                shut_down_socket(self._socket_fileno())
        with contextlib.suppress(Exception):
            if getattr(self.connection, "_cnx", self._inner) is not None:
                self._inner.disconnect()

    def _new_cursor(self) -> Any:
        """Construct the cursor directly, because ``connection.cursor()`` would ping the server."""
        if self.connection.unread_result:
            self.connection.consume_results()
        if hasattr(self._inner, "_cmysql"):
            return import_module("mysql.connector.cursor_cext").CMySQLCursorBuffered(self._inner)
        return import_module("mysql.connector.cursor").MySQLCursorBuffered(self._inner)

    def _error_code(self, error: Exception) -> object:
        return getattr(error, "errno", None)


def _c_extension_fileno(connection: Any) -> int:
    """Return the socket descriptor of mysql-connector's C extension, or -1 if it cannot be verified.

    The extension has no accessor, so this reads its memory. The object starts with struct MYSQL, whose first member is
    struct NET. In that struct, ``fd`` follows five pointers (mysql_com.h).
    """
    extension, offset = connection._cmysql, object.__basicsize__ + 5 * ctypes.sizeof(ctypes.c_void_p)
    if type(extension).__basicsize__ < offset + ctypes.sizeof(ctypes.c_int):
        return -1
    fileno = ctypes.c_int.from_address(id(extension) + offset).value
    try:
        with borrow_socket(fileno) as sock:
            peer = sock.getpeername()
    except OSError, ValueError:
        return -1
    is_ours = peer[1] == connection.server_port if isinstance(peer, tuple) else bool(peer)
    return fileno if is_ours else -1

"""The sessions for mysqlclient and mariadb, which wrap a C client library."""

import contextlib
import ctypes
from collections.abc import Iterator
from contextlib import AbstractContextManager
from functools import cache
from typing import Any, Final

from raftcoord.databases import error_hooks
from raftcoord.databases.mariadb import results
from raftcoord.databases.mariadb.drivers.base import OUT_OF_SYNC, MariaDbSyncSession, tls_files
from raftcoord.databases.mariadb.options import CHARSET
from raftcoord.databases.options import TlsMode, TlsOptions
from raftcoord.databases.timeouts import CONNECT_TIMEOUT_S, shut_down_socket, statement_timeout
from raftcoord.errors import ConfigError

_SERVER_GONE_CODES: Final = (2006, 2013, 2055)
"""CR_SERVER_GONE_ERROR, CR_SERVER_LOST and CR_SERVER_LOST_EXTENDED."""


@cache
def _uses_mariadb_library(extension: Any) -> bool:
    """Return whether a compiled module is linked with MariaDB's C library. MySQL's lacks this function."""
    return hasattr(ctypes.CDLL(extension.__file__), "mariadb_get_infov")


def _refuse_unverified_tls(tls: TlsOptions, driver: str) -> None:
    """Raise ConfigError if MariaDB's C library would log in to a server without TLS, although the URL requires it."""
    if tls.mode is TlsMode.REQUIRED:
        raise ConfigError(
            f"the database URL requires TLS, but the driver {driver} can log in without it unless it verifies the "
            "server's certificate. Nothing was sent. Run `pip install PyMySQL`, which raftcoord then uses for its own "
            "connections, or enable verification with ssl_ca=FILE or ssl_verify_cert=true"
        )


class MySqlClientSession(MariaDbSyncSession):
    """A mysqlclient (MySQLdb) session."""

    @classmethod
    def _open_connection(cls, given: dict[str, Any], tls: TlsOptions | None) -> Any:
        import MySQLdb

        if tls is not None:
            if _uses_mariadb_library(MySQLdb._mysql):
                _refuse_unverified_tls(tls, "mysqlclient")
            given = {**given, "ssl_mode": tls.mode.name}
            if files := tls_files(tls):
                given["ssl"] = files
        return MySQLdb.connect(**given, charset=CHARSET)

    def is_closed(self) -> bool:
        """Return whether the connection is closed or lost. The driver's ``open`` stays true after a loss."""
        return not self.connection.open or self.connection.errno() in _SERVER_GONE_CODES

    def is_lost(self) -> bool:
        """Return whether the connection is lost.

        This needs a ping, because the driver clears ``errno`` when the failed cursor is closed.
        """
        with contextlib.suppress(Exception), statement_timeout(self, CONNECT_TIMEOUT_S):
            self.connection.ping()
        return self.is_closed()

    def keep_result(self) -> AbstractContextManager[None]:
        return results.keep_stored_results(self.connection)

    def _new_cursor(self) -> Any:
        from MySQLdb.cursors import Cursor

        return self.connection.cursor(Cursor)


class MariaDbSession(MariaDbSyncSession):
    """A MariaDB Connector/Python session."""

    @classmethod
    def _open_connection(cls, given: dict[str, Any], tls: TlsOptions | None) -> Any:
        import mariadb

        if tls is not None:
            _refuse_unverified_tls(tls, "mariadb")
            given = {**given, "ssl": tls.mode is not TlsMode.DISABLED, "ssl_verify_cert": tls.mode >= TlsMode.VERIFY_CA}
            given |= {f"ssl_{name}": value for name, value in tls_files(tls).items()}
        return mariadb.connect(**given)

    def _server_version(self) -> str:
        return str(self.connection.server_info)

    def is_autocommit(self) -> bool:
        return bool(self.connection.autocommit)

    @contextlib.contextmanager
    def _watch_statements(self) -> Iterator[None]:
        def turn_autocommit_off() -> None:
            self.connection.autocommit = False

        # ``_suspend_autocommit`` has no effect here, because this driver applies no mode to a new server session.
        with super()._watch_statements(), error_hooks.watch_reconnects(self.connection, turn_autocommit_off):
            yield

    def is_closed(self) -> bool:
        try:
            self.connection.ping()
        except Exception as error:
            return self._error_code(error) != OUT_OF_SYNC
        return False

    def fileno(self) -> int:
        return int(self.connection._get_socket())

    def close(self) -> None:
        """Shut down the socket and close the connection.

        On a pooled connection, close() alone would only reset the session, which would still hold its prepared branch.
        """
        with contextlib.suppress(Exception):
            shut_down_socket(self.fileno())
        super().close()

    def _new_cursor(self) -> Any:
        return self.connection.cursor(named_tuple=False, dictionary=False)

    def _error_code(self, error: Exception) -> object:
        return getattr(error, "errno", None)

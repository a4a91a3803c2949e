"""Translates libpq's URL options for pg8000, which does not accept URLs."""

import os
from pathlib import Path
from typing import Any, Final

from raftcoord.databases.database import CONNECTION_NAME
from raftcoord.databases.options import Options, TlsMode, TlsOptions
from raftcoord.databases.timeouts import KEEPALIVE_OPTIONS
from raftcoord.databases.urls import ConnectParams

PG8000_OPTIONS: Final = frozenset(
    {
        *("host", "port", "user", "password", "dbname", "target_session_attrs", "load_balance_hosts"),
        *("sslmode", "sslrootcert", "sslcert", "sslkey", "sslpassword"),
        *("application_name", "options", "connect_timeout", *KEEPALIVE_OPTIONS),
    }
)
_SSL_MODES: Final = {
    "disable": TlsMode.DISABLED,
    "allow": TlsMode.PREFERRED,
    "prefer": TlsMode.PREFERRED,
    "require": TlsMode.REQUIRED,
    "verify-ca": TlsMode.VERIFY_CA,
    "verify-full": TlsMode.VERIFY_IDENTITY,
}
TARGET_SESSION_CONDITIONS: Final = {
    "any": "",
    "prefer-standby": "",
    "read-write": "current_setting('transaction_read_only') = 'off'",
    "read-only": "current_setting('transaction_read_only') = 'on'",
    "primary": "NOT pg_is_in_recovery()",
    "standby": "pg_is_in_recovery()",
}
"""The SQL condition for each value of target_session_attrs."""


def pg8000_arguments(url: ConnectParams) -> dict[str, Any]:
    """Return the arguments of ``pg8000.dbapi.connect``, except the timeout. Raises ConfigError."""
    options = url.options
    host = options.get("host") or url.host
    port = (options.get_int("port", 1) if options.get("port") else None) or url.port
    given: dict[str, Any] = {
        "user": options.get("user") or url.user or "postgres",
        "password": options.get("password") or url.password or None,
        "database": options.get("dbname") or url.database or None,
        "application_name": options.get("application_name", os.environ.get("PGAPPNAME", CONNECTION_NAME)) or None,
    }
    if "options" in options:
        given["startup_params"] = {"options": options["options"]}
    if host.startswith("/"):  # libpq uses no TLS over a Unix socket either
        return {**given, "unix_sock": f"{host}/.s.PGSQL.{port}"}
    tls = _parse_tls_options(options)
    if tls.mode is not TlsMode.PREFERRED:
        given["ssl_context"] = tls.mode is not TlsMode.DISABLED and tls.create_ssl_context()
    return {**given, "host": host, "port": port}


def _parse_tls_options(options: Options) -> TlsOptions:
    """Interpret the TLS options as libpq does, except that a certificate makes TLS mandatory.

    pg8000 cannot fall back to plain text once a certificate is configured.
    """
    mode = options.get_choice("sslmode", _SSL_MODES) or TlsMode.PREFERRED
    if mode is TlsMode.DISABLED:
        return TlsOptions(mode)
    ca = None
    if options.get("sslrootcert") == "system":
        mode = TlsMode.VERIFY_IDENTITY
    elif "sslrootcert" in options or mode >= TlsMode.VERIFY_CA:
        ca = Options({"sslrootcert": str(Path.home() / ".postgresql/root.crt"), **options}).get_path("sslrootcert")
        mode = max(mode, TlsMode.VERIFY_CA)
    if "sslcert" in options:
        mode = max(mode, TlsMode.REQUIRED)
    return TlsOptions(
        mode, ca, None, options.get_path("sslcert"), options.get_path("sslkey"), options.get("sslpassword")
    )

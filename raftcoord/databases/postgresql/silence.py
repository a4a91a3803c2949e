"""SQL that makes PostgreSQL end the session of a client that has gone silent.

The idle timeout works behind a pooler, but only between statements. The TCP settings also work inside a statement, but
do not reach past a pooler. tcp_user_timeout also ends a healthy client that pauses while it reads a large result, so it
must outlast the time limit of the user's code.
"""

import math
from typing import Final

IDLE_TIMEOUT: Final = "idle_in_transaction_session_timeout"
KEEPALIVE_TIME: Final = (
    "coalesce(CASE current_setting('tcp_user_timeout', true) WHEN '0' THEN "
    "current_setting('tcp_keepalives_idle', true)::bigint + current_setting('tcp_keepalives_interval', true)::bigint "
    "* current_setting('tcp_keepalives_count', true)::bigint END, 0)"
)
"""An expression for the time in which keepalive probes detect a lost host (s).

It is 0 if the settings must stay: on a Unix socket, and if tcp_user_timeout is already set or does not exist.
"""
PROBE_TIMES: Final = (
    "concat(current_setting('tcp_keepalives_idle', true), ' ', current_setting('tcp_keepalives_interval', true))"
)
"""An expression for the time before the first keepalive probe and between probes (s), separated by a space."""

_PROBE_INTERVAL_S: Final = 5
_PROBES: Final = 3
_KEEPALIVE_IDLE_S_MAX: Final = 32_767
"""Linux refuses a longer time."""


def lower_timeout_sql(setting: str, limit_ms: int | str) -> str:
    """Return an expression that lowers a timeout for one transaction. ``limit_ms`` can be an SQL expression."""
    is_longer = f"current_setting('{setting}')::interval NOT BETWEEN '1ms' AND {limit_ms} * interval '1ms'"
    return f"CASE WHEN {is_longer} THEN set_config('{setting}', {limit_ms}::text, true) END"


def lower_tcp_limits_sql(limit_ms: int | str) -> str:
    """Return an expression that sets TCP limits for one transaction, unless the session's own take precedence."""
    settings = _tcp_limits(limit_ms, f"least(({limit_ms} - 1) / 1000 + 1, {_KEEPALIVE_IDLE_S_MAX})")
    for name in ("tcp_keepalives_idle", "tcp_keepalives_interval"):  # shorter ones may keep a NAT open
        settings[name] = f"least({settings[name]}, current_setting('{name}')::int)"
    calls = " || ".join(f"set_config('{name}', {value}::text, true)" for name, value in settings.items())
    return f"CASE WHEN {KEEPALIVE_TIME} * 1000 > {limit_ms} THEN {calls} END"


def set_tcp_limits_sql(limit_ms: int, keepalive_s: int, probes: str) -> list[str]:
    """Like ``lower_tcp_limits_sql``, but as statements without a snapshot, given KEEPALIVE_TIME and PROBE_TIMES."""
    if keepalive_s * 1000 <= limit_ms:
        return []
    idle_s, interval_s = map(int, probes.split())
    settings = _tcp_limits(limit_ms, min(math.ceil(limit_ms / 1000), idle_s))
    settings["tcp_keepalives_interval"] = min(_PROBE_INTERVAL_S, interval_s)
    return [f"SET LOCAL {name} = {value}" for name, value in settings.items()]


def limit_session_sql(limit_ms: int, handshake_pid: int) -> str:
    """Return a query that sets the TCP limits that the user has not set, and lists them. It sets none via a pooler."""
    idle_s = min(max(1, limit_ms // 1000 - _PROBES * _PROBE_INTERVAL_S), _KEEPALIVE_IDLE_S_MAX)
    settings = _tcp_limits(limit_ms, idle_s) | {"tcp_keepalives_count": _PROBES}
    rows = ", ".join(f"('{name}', '{value}')" for name, value in settings.items())
    return (
        f"SELECT name, set_config(name, wanted, false) FROM (VALUES {rows}) AS limits (name, wanted) "
        f"JOIN pg_catalog.pg_settings USING (name) WHERE source = 'default' AND pg_backend_pid() = {handshake_pid} "
        # On Linux, tcp_user_timeout replaces the count of probes, so it would postpone the user's own limit.
        "AND name <> coalesce((SELECT 'tcp_user_timeout' FROM pg_catalog.pg_settings own "
        "WHERE starts_with(own.name, 'tcp_keepalives_') AND own.source <> 'default' LIMIT 1), '')"
    )


def _tcp_limits(limit_ms: int | str, idle_s: int | str) -> dict[str, int | str]:
    return {"tcp_user_timeout": limit_ms, "tcp_keepalives_idle": idle_s, "tcp_keepalives_interval": _PROBE_INTERVAL_S}

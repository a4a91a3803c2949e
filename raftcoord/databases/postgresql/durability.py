"""The settings with which PostgreSQL loses commits. synchronous_commit is missing, because each commit sets it."""

from typing import Final

from raftcoord.databases.durability import LossySetting
from raftcoord.databases.protocols import Finding, SqlProgram, Statement

_RISKS: Final = {
    "fsync": "a power failure may lose prepared and committed transactions",
    "full_page_writes": "a power cut in the middle of a write may damage the database",
}
_IS_OFF: Final = (
    "(pg_catalog.current_setting('{}') = 'off' AND pg_catalog.current_setting('neon.timeline_id', true) IS NULL)"
)
"""Neon turns these settings off, because its storage service keeps the commits."""
_CONDITIONS: Final = [_IS_OFF.format(name) for name in _RISKS]

FAIL_IF_LOSSY: Final = (
    f"SELECT pg_catalog.current_setting('raftcoord.server_can_lose_commits') WHERE {' OR '.join(_CONDITIONS)}"
)
"""A query that raises 42704 if ``read_lossy_settings`` would find a setting. It then reads one that does not exist."""

_FIX: Final = (
    "remove {0}=off from the server's command line, or run: ALTER SYSTEM SET {0} = on; SELECT pg_reload_conf()"
)


def read_lossy_settings() -> SqlProgram[list[Finding]]:
    """Return the server's lossy settings. No transaction may be open."""
    (are_off,) = (yield Statement(f"SELECT {', '.join(_CONDITIONS)}", reads=True, outside=True)).rows
    return [
        LossySetting(f"{name} is off: {risk}", _FIX.format(name), False)
        for (name, risk), is_off in zip(_RISKS.items(), are_off, strict=True)
        if is_off
    ]

"""The settings with which PostgreSQL loses commits. synchronous_commit is missing, because each commit sets it."""

from typing import Final

from raftcoord.databases.durability import LossySetting
from raftcoord.databases.protocols import Finding, SqlProgram, Statement

FAIL_IF_LOSSY: Final = (
    "SELECT pg_catalog.current_setting('raftcoord.server_can_lose_commits') "
    "WHERE 'off' IN (pg_catalog.current_setting('fsync'), pg_catalog.current_setting('full_page_writes'))"
)
"""A query that raises 42704 if ``read_lossy_settings`` would find a setting. It then reads one that does not exist."""

_QUERY: Final = "SELECT current_setting('fsync')::bool, current_setting('full_page_writes')::bool"
_FIX: Final = (
    "remove {0}=off from the server's command line, or run: ALTER SYSTEM SET {0} = on; SELECT pg_reload_conf()"
)


def read_lossy_settings() -> SqlProgram[list[Finding]]:
    """Return the server's lossy settings. No transaction may be open."""
    ((fsync, pages),) = (yield Statement(_QUERY, reads=True, outside=True)).rows
    return list_lossy_settings(has_fsync=fsync, has_full_page_writes=pages)


def list_lossy_settings(*, has_fsync: bool, has_full_page_writes: bool) -> list[Finding]:
    found: list[Finding] = []
    if not has_fsync:
        what = "fsync is off: a power failure may lose prepared and committed transactions"
        found.append(LossySetting(what, _FIX.format("fsync"), False))
    if not has_full_page_writes:
        what = "full_page_writes is off: a power cut in the middle of a write may damage the database"
        found.append(LossySetting(what, _FIX.format("full_page_writes"), False))
    return found

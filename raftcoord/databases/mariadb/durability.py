"""The settings with which MariaDB and MySQL lose commits. All are global, so no session can override them."""

from collections.abc import Mapping
from typing import Final

from raftcoord.databases.durability import LossySetting
from raftcoord.databases.protocols import Finding, SqlProgram, Statement, to_text

MAY_BE_LOSSY: Final = (
    "(@@global.innodb_flush_log_at_trx_commit NOT IN (1, 3) OR LOWER(@@global.innodb_flush_method) <=> 'nosync' "
    "OR @@global.log_bin AND @@global.sync_binlog <> 1)"
)
"""A SQL condition that is true if ``read_lossy_settings`` would find a setting.

It is also true for an unsynced binary log in InnoDB, which is safe. Most servers lack the variable that shows this.
"""

_QUERY: Final = (
    "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('innodb_flush_log_at_trx_commit', 'innodb_flush_method', "
    "'log_bin', 'sync_binlog', 'binlog_storage_engine')"
)
_DURABLE_FLUSH_VALUES: Final = ("1", "3")
"""The values of innodb_flush_log_at_trx_commit that sync each commit. Only MariaDB has 3; MySQL changes it to 2."""


def read_lossy_settings() -> SqlProgram[list[Finding]]:
    """Return the server's lossy settings. The query neither begins nor ends a transaction."""
    result = yield Statement(_QUERY, reads=True)
    return list_lossy_settings({to_text(name).lower(): to_text(value) for name, value in result.rows})


def list_lossy_settings(settings: Mapping[str, str]) -> list[Finding]:
    found: list[Finding] = []
    flush = settings.get("innodb_flush_log_at_trx_commit", "1")
    if flush not in _DURABLE_FLUSH_VALUES:
        what = f"innodb_flush_log_at_trx_commit is {flush}: a crash loses prepared and committed transactions"
        found.append(LossySetting(what, "SET GLOBAL innodb_flush_log_at_trx_commit = 1, and in my.cnf", False))
    if settings.get("innodb_flush_method", "").lower() == "nosync":
        what = "innodb_flush_method is nosync: a power failure loses prepared and committed transactions"
        found.append(LossySetting(what, "remove innodb_flush_method from my.cnf and restart the server", False))
    has_binlog_files = is_setting_enabled(settings, "log_bin") and not is_binlog_in_innodb(settings)
    if has_binlog_files and (sync := settings.get("sync_binlog", "1")) != "1":
        # With a flush setting of 3, InnoDB keeps the commits, but the replicas never receive them.
        what = f"the binary log is on and sync_binlog is {sync}: a power failure may lose commits, here or on replicas"
        found.append(LossySetting(what, "SET GLOBAL sync_binlog = 1, and in my.cnf", False))
    return found


def is_setting_enabled(settings: Mapping[str, str], name: str) -> bool:
    return settings.get(name, "OFF").upper() not in ("OFF", "0", "")


def is_binlog_in_innodb(settings: Mapping[str, str]) -> bool:
    return settings.get("binlog_storage_engine", "").lower() == "innodb"

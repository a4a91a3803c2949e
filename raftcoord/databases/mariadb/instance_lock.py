"""SQL for the lock of a participant's instances in MariaDB and MySQL. See databases/instance_lock.py.

The named lock is taken and released by assignments, which share the SET statements for the session's idle limit.
"""

from functools import lru_cache
from typing import Final

from raftcoord.databases.instance_lock import InstanceLock, compute_digest, lock_row_sql

OUT_OF_RANGE: Final = "1690"
"""The error of ``require_sql``."""

DROP_SNAPSHOT: Final = "IF @@in_transaction THEN COMMIT AND CHAIN; END IF"
"""Discards the snapshot that an ORM's listener may have taken before the lock. MySQL lacks this statement."""

_OWN_EXTRA_MS: Final = 125
"""Distinguishes raftcoord's statement limit from the user's. A binary fraction of a second compares exactly."""


def require_sql(condition: str) -> str:
    """Return an assignment that fails unless ``condition`` is true. SIGNAL would need its own statement."""
    return f"@raftcoord_check = ~0 + IF({condition}, 0, 1)"


@lru_cache
def name_sql(participant: str, database: str) -> str:
    """Return the lock's name as a literal. All databases of a server share these names."""
    return f"_utf8mb4'raftcoord.{compute_digest(participant, database)}'"


def acquire_sql(name: str, wait_ms: int, *, is_mysql: bool) -> str:
    """Return the assignment that takes the lock. MySQL waits only whole seconds."""
    wait_s = max(wait_ms // 1000, 1) if is_mysql else wait_ms / 1000
    return require_sql(f"GET_LOCK({name}, {wait_s})")


def release_sql(name: str) -> str:
    return f"@raftcoord_check = RELEASE_LOCK({name})"


def find_stalled_holder_sql(name: str, limit_ms: int) -> str:
    """Return a query for the holder's id and statement, if it has been idle or in that statement for ``limit_ms``."""
    holder = f"id = IS_USED_LOCK({name})"
    return f"SELECT id, info FROM information_schema.processlist WHERE {holder} AND time > {limit_ms / 1000}"


@lru_cache
def limit_statements_sql(limit_s: int, *, is_mysql: bool) -> tuple[str, str]:
    """Return the assignments that set and remove a time limit for each statement, unless the user has set one.

    The idle limit cannot end a frozen holder's session while its statement runs. MySQL can limit only queries. In
    MariaDB, the limit can also interrupt a COMMIT, so it must outlast the participant's own.
    """
    limit_ms = limit_s * 1000 + _OWN_EXTRA_MS
    if is_mysql:
        setting = "@@session.max_execution_time"
        own = str(limit_ms)
        template = "{0} = CAST(IF({0} = {1}, {2}, {0}) AS UNSIGNED)"
    else:
        setting = "@@session.max_statement_time"
        own = str(limit_ms / 1000)
        template = "{0} = IF({0} = {1}, {2}, {0})"
    return template.format(setting, 0, own), template.format(setting, own, 0)


def write_row_sql(lock: InstanceLock) -> str:
    """Return the statement that replaces the named lock on Galera, whose locks are local to each node.

    The row is a lock for the transactions on one node. Of two that overlap on different nodes, one is rolled back.
    """
    row = lock_row_sql(lock.participant)
    return f"INSERT INTO raftcoord_branches VALUES ({row}) ON DUPLICATE KEY UPDATE at_ms = at_ms + 1"

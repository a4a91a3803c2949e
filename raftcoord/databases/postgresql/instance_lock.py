"""SQL for the lock of a participant's instances in PostgreSQL. See databases/instance_lock.py.

The query that waits for the lock has already taken its snapshot. That does no harm at READ COMMITTED, where each
statement has its own. The functions return statements for one round trip. ``also`` lists expressions for their last
query, because each statement costs more than an expression.
"""

from collections.abc import Sequence
from typing import Final

from raftcoord.databases.instance_lock import InstanceLock

CHECK_CLIENT: Final = "set_config('client_connection_check_interval', '250', true)"
"""Cancels a running statement after the client has closed its connection. It needs PostgreSQL 14, and not Windows."""

DIVISION_BY_ZERO: Final = "22012"
"""The error of ``lock_at_read_committed_sql`` at a higher level."""

_KEEPS_SNAPSHOT: Final = "current_setting('transaction_isolation') IN ('repeatable read', 'serializable')"


def limit_statements_sql(limit_ms: int) -> str:
    """Return an expression that sets a time limit for the transaction's statements, unless the user has set one.

    The idle limit cannot end a frozen holder's transaction while its statement runs.
    """
    limit = f"set_config('statement_timeout', '{limit_ms}', true)"
    return f"CASE current_setting('statement_timeout') WHEN '0' THEN {limit} END"


def lock_at_read_committed_sql(lock: InstanceLock, also: Sequence[str]) -> list[str]:
    """Take the lock in the quickest way, and fail if the transaction would keep its snapshot."""
    is_fresh = "1 / (current_setting('transaction_isolation') = 'read committed')::int"
    return [_wait_sql(lock), _select_sql(is_fresh, f"pg_advisory_xact_lock({_key_sql(lock)})", *also)]


def lock_before_snapshot_sql(lock: InstanceLock, also: Sequence[str]) -> list[str]:
    """Take the lock at any level, in a transaction that has done nothing yet.

    A session lock carries over into a new transaction. The session is never outside a transaction while it has that
    lock, so a pooler cannot pass it to another client.
    """
    key = _key_sql(lock)
    return [
        _wait_sql(lock),
        _select_sql(f"pg_advisory_lock({key})"),
        "COMMIT AND CHAIN",
        _select_sql(f"pg_advisory_xact_lock({key})", f"pg_advisory_unlock({key})", *also),
    ]


def lock_after_listeners_sql(lock: InstanceLock, also: Sequence[str]) -> list[str]:
    """Take the lock in a transaction that an ORM's listeners have used. Their SET LOCAL must stay in effect.

    If the transaction keeps its snapshot, and that is outdated, the write causes a serialization failure.
    """
    return [
        _wait_sql(lock),
        _select_sql(f"pg_advisory_xact_lock({_key_sql(lock)})", *also),
        f"INSERT INTO raftcoord_branches SELECT {lock.row_sql()} WHERE {_KEEPS_SNAPSHOT} "
        "ON CONFLICT (participant, txid) DO UPDATE SET at_ms = 0",
    ]


def _wait_sql(lock: InstanceLock) -> str:
    return f"SET LOCAL lock_timeout = {lock.wait_ms}"


def _select_sql(*expressions: str) -> str:
    return f"SELECT {', '.join(expressions)}"


def _key_sql(lock: InstanceLock) -> str:
    """Advisory locks belong to a database. The table's id distinguishes its schemas."""
    return f"'raftcoord_branches'::regclass::oid::int, {int(lock.digest()[:7], 16)}"

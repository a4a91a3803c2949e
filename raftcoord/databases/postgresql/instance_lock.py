"""SQL for the lock of a participant's instances in PostgreSQL. See databases/instance_lock.py."""

from __future__ import annotations

from typing import Final

from raftcoord.databases.instance_lock import InstanceLock

CHECK_CLIENT: Final = "SET LOCAL client_connection_check_interval = 250"
"""Cancels a running statement after the client has closed its connection. It needs PostgreSQL 14, and not Windows."""


def lock_first_sql(lock: InstanceLock) -> list[str]:
    """Return the statements that take the lock in a transaction that has done nothing yet.

    The query that waits has already taken its snapshot, so a session lock carries over into a new transaction. The
    session is never outside a transaction while it has that lock, so a pooler cannot pass it to another client.
    """
    key = _key_sql(lock)
    return [
        f"SET LOCAL lock_timeout = {lock.wait_ms}",
        f"SELECT pg_advisory_lock({key})",
        "COMMIT AND CHAIN",
        f"SELECT pg_advisory_xact_lock({key}), pg_advisory_unlock({key})",
    ]


def lock_late_sql(lock: InstanceLock) -> list[str]:
    """Return the statements that take the lock after an ORM's listeners, whose SET LOCAL must stay in effect.

    If the transaction keeps its snapshot, and that is outdated, the write causes a serialization failure.
    """
    return [
        f"SET LOCAL lock_timeout = {lock.wait_ms}",
        f"SELECT pg_advisory_xact_lock({_key_sql(lock)})",
        f"INSERT INTO raftcoord_branches SELECT {lock.row_sql()} "
        "WHERE current_setting('transaction_isolation') IN ('repeatable read', 'serializable') "
        "ON CONFLICT (participant, txid) DO UPDATE SET at_ms = 0",
    ]


def _key_sql(lock: InstanceLock) -> str:
    """Advisory locks belong to a database. The table's id distinguishes its schemas."""
    return f"'raftcoord_branches'::regclass::oid::int, {int(lock.digest()[:7], 16)}"

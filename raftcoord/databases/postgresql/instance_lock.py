"""SQL for the lock of a participant's instances in PostgreSQL. See databases/instance_lock.py.

The query that waits for the lock has already taken its snapshot. That does no harm at READ COMMITTED, where each
statement has its own. The functions return templates for one round trip, with the times ``{wait}``, ``{idle}`` and
``{work}``. The transaction's ``limits`` are expressions in their last query, because each statement costs more.
"""

from functools import lru_cache
from typing import Final

from raftcoord.databases.instance_lock import compute_digest, lock_row_sql
from raftcoord.databases.postgresql import silence

CHECK_CLIENT: Final = "set_config('client_connection_check_interval', '250', true)"
"""Cancels a running statement after the client has closed its connection. It needs PostgreSQL 14, and not Windows."""

DIVISION_BY_ZERO: Final = "22012"
"""The error of ``lock_at_read_committed_sql`` at a higher level."""

_KEEPS_SNAPSHOT: Final = "current_setting('transaction_isolation') IN ('repeatable read', 'serializable')"
_SET_WAIT: Final = "SET LOCAL lock_timeout = {wait}"
_LIMIT_STATEMENTS: Final = (
    "CASE current_setting('statement_timeout') WHEN '0' THEN set_config('statement_timeout', {idle}::text, true) END"
)
"""Sets a time limit unless the user has one. The idle limit cannot end a frozen holder while its statement runs."""


@lru_cache
def limits_sql(wait_ms: int, *, has_lock: bool, can_check_client: bool, extends_tcp_limit: bool) -> str:
    """Return the expressions that set the transaction's lock timeout to ``wait_ms``, and limit its silence."""
    expressions = [
        f"set_config('lock_timeout', '{wait_ms}', true)",
        silence.lower_timeout_sql(silence.IDLE_TIMEOUT, "{idle}"),
    ]
    if extends_tcp_limit:
        expressions.append("set_config('tcp_user_timeout', '{work}', true)")
    if has_lock:
        expressions += [_LIMIT_STATEMENTS, CHECK_CLIENT] if can_check_client else [_LIMIT_STATEMENTS]
    return ", ".join(expressions)


@lru_cache
def lock_at_read_committed_sql(participant: str, limits: str) -> str:
    """Take the lock in one query, whose plan can be kept. It fails if the transaction would keep its snapshot."""
    is_fresh = "1 / (current_setting('transaction_isolation') = 'read committed')::int"
    wait = "set_config('lock_timeout', '{wait}', true)"
    return f"SELECT {is_fresh}, {wait}, pg_advisory_xact_lock({_key_sql(participant)}), {limits}"


def lock_before_snapshot_sql(participant: str, limits: str) -> str:
    """Take the lock at any level, in a transaction that has done nothing yet.

    A session lock carries over into a new transaction. The session is never outside a transaction while it has that
    lock, so a pooler cannot pass it to another client.
    """
    key = _key_sql(participant)
    return (
        f"{_SET_WAIT}; SELECT pg_advisory_lock({key}); COMMIT AND CHAIN; "
        f"SELECT pg_advisory_xact_lock({key}), pg_advisory_unlock({key}), {limits}"
    )


def lock_after_listeners_sql(participant: str, limits: str) -> str:
    """Take the lock in a transaction that an ORM's listeners have used. Their SET LOCAL must stay in effect.

    If the transaction keeps its snapshot, and that is outdated, the write causes a serialization failure.
    """
    return (
        f"{_SET_WAIT}; SELECT pg_advisory_xact_lock({_key_sql(participant)}), {limits}; "
        f"INSERT INTO raftcoord_branches SELECT {lock_row_sql(participant)} WHERE {_KEEPS_SNAPSHOT} "
        "ON CONFLICT (participant, txid) DO UPDATE SET at_ms = 0"
    )


def end_stalled_holder_sql(participant: str, limit_ms: int) -> str:
    """Return the query of ``DriverSession.end_stalled_holder``. It has a row if it has ended a session."""
    return (
        "SELECT pg_terminate_backend(pid) FROM pg_catalog.pg_locks JOIN pg_catalog.pg_stat_activity USING (pid) "
        "WHERE locktype = 'advisory' AND granted AND datname = current_database() "
        f"AND (classid::int, objid::int, objsubid) = ({_key_sql(participant)}, 2) "
        f"AND state_change < now() - interval '{limit_ms} ms' AND wait_event IS DISTINCT FROM 'SyncRep'"
    )


@lru_cache
def _key_sql(participant: str) -> str:
    """Advisory locks belong to a database. The table's id distinguishes its schemas."""
    return f"'raftcoord_branches'::regclass::oid::int, {int(compute_digest(participant)[:7], 16)}"

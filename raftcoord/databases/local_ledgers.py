"""Rows in the marker table that show which local nodes coordinate locks or several databases.

    local.<cluster>
    local.<cluster>.<id>

Programs renew the first row of their local node while they depend on its ledger. Two recent rows mean that the programs
of one database do not share a ledger, which causes a warning. Each running program that uses locks also has a row of
the second kind, which refuses locks to the programs of other local nodes. No row decides an outcome.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import SqlError, to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import LocalProtocolError
from raftcoord.types import validate_cluster_id

RECENT_MS: Final = 5 * 60_000
"""How long a row counts as recent after it was written."""
RENEW_MS: Final = 2 * 60_000
_PREFIX: Final = "local."

SEPARATE_LEDGERS_RISK: Final = (
    "Locks on one node do not exclude the programs of another, and a prepared transaction stays locked or half "
    "committed if its node's directory is lost"
)
SEPARATE_LEDGERS_FIX: Final = (
    "connect all programs to one cluster with RAFTCOORD_URL; on a single server, give them one data directory and keep "
    "it across deployments"
)


class _LocalLedgerRow(Owner):
    def __str__(self) -> str:
        return f"{_PREFIX}{validate_cluster_id(self.cluster)}"


class LockUser(NamedTuple):
    """The row of a program that uses locks. It is renewed by writing a row with another id."""

    cluster: str
    id: str

    def __str__(self) -> str:
        return f"{_PREFIX}{validate_cluster_id(self.cluster)}.{self.id}"


def register_lock_user(session: DriverSession, user: LockUser, now_ms: int) -> str | None:
    """Write the row of ``user``, unless another cluster has a recent lock user. Returns that cluster's id, or None.

    Of two programs that register at once, at least one finds the other, because each reads again after its write.
    """
    if other := _find_other_lock_cluster(session, user.cluster, now_ms):
        return other
    session.run(session.dialect.add_owner(str(user)))
    for each, at_ms in _read_lock_users(session).items():
        if each != user and now_ms - at_ms >= RECENT_MS:
            remove_lock_user(session, each)
    if other := _find_other_lock_cluster(session, user.cluster, now_ms):
        remove_lock_user(session, user)
    return other


def remove_lock_user(session: DriverSession, user: LockUser) -> None:
    session.run(session.dialect.delete_rows(f"FROM {session.dialect.marks} WHERE gid = '{user}'"))


def _find_other_lock_cluster(session: DriverSession, cluster: str, now_ms: int) -> str | None:
    recent = {user.cluster for user, at_ms in _read_lock_users(session).items() if now_ms - at_ms < RECENT_MS}
    return min(recent - {cluster}, default=None)


def list_recent_clusters(session: DriverSession, now_ms: int) -> set[str]:
    """Return the ids of the clusters with a recent row. The marker table must exist."""
    return {cluster for cluster, at_ms in _read_timestamps(session).items() if now_ms - at_ms < RECENT_MS}


def renew(session: DriverSession, cluster: str, now_ms: int) -> None:
    """Refresh the timestamp row for ``cluster``, and delete the expired rows of other clusters.

    Does nothing if the row for ``cluster`` is younger than ``RENEW_MS``. Rejected writes are ignored, because the
    database user may lack write privileges.
    """
    rows, dialect = _read_timestamps(session), session.dialect
    if now_ms - rows.get(cluster, 0) < RENEW_MS:
        return
    with suppress(SqlError):
        for each, at_ms in rows.items():
            if each == cluster or now_ms - at_ms >= RECENT_MS:
                session.run(dialect.delete_rows(f"FROM {dialect.marks} WHERE gid = '{_LocalLedgerRow(each, '')}'"))
    with suppress(SqlError):
        session.run(dialect.add_owner(_LocalLedgerRow(cluster, "")))


def _read_timestamps(session: DriverSession) -> dict[str, float]:
    found = {}
    for name, at_ms in _read_rows(session).items():
        with suppress(LocalProtocolError):
            found[validate_cluster_id(name)] = at_ms
    return found


def _read_lock_users(session: DriverSession) -> dict[LockUser, float]:
    found = {}
    for name, at_ms in _read_rows(session).items():
        cluster, _, user_id = name.partition(".")
        if user_id.isalnum():
            with suppress(LocalProtocolError):
                found[LockUser(validate_cluster_id(cluster), user_id)] = at_ms
    return found


def _read_rows(session: DriverSession) -> dict[str, float]:
    """Return when each row was written, keyed by its gid without the prefix."""
    dialect = session.dialect
    query = f"SELECT gid, {dialect.marked_ms} FROM {dialect.marks} WHERE gid >= '{_PREFIX}' AND gid < 'local/'"
    return {to_text(gid).removeprefix(_PREFIX): float(at_ms) for gid, at_ms in execute(session, query, reads=True).rows}

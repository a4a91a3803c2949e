"""Rows in the marker table that show which local node grants locks.

    local.<cluster>.<id>

Each running program that uses locks has such a row, which refuses locks to the programs of other local nodes. No row
decides an outcome.
"""

from contextlib import suppress
from typing import Final, NamedTuple

from raftcoord.databases.owners import delete_row
from raftcoord.databases.protocols import to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import LocalProtocolError
from raftcoord.types import validate_cluster_id

RECENT_MS: Final = 5 * 60_000
"""How long a row counts as recent after it was written."""
RENEW_MS: Final = 2 * 60_000
_PREFIX: Final = "local."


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
            delete_row(session, str(each))
    if other := _find_other_lock_cluster(session, user.cluster, now_ms):
        delete_row(session, str(user))
    return other


def _find_other_lock_cluster(session: DriverSession, cluster: str, now_ms: int) -> str | None:
    recent = {user.cluster for user, at_ms in _read_lock_users(session).items() if now_ms - at_ms < RECENT_MS}
    return min(recent - {cluster}, default=None)


def _read_lock_users(session: DriverSession) -> dict[LockUser, float]:
    """Return when each row was written."""
    dialect = session.dialect
    query = f"SELECT gid, {dialect.marked_ms} FROM {dialect.marks} WHERE gid >= '{_PREFIX}' AND gid < 'local/'"
    found = {}
    for gid, at_ms in execute(session, query, reads=True).rows:
        cluster, _, user_id = to_text(gid).removeprefix(_PREFIX).partition(".")
        if user_id.isalnum():
            with suppress(LocalProtocolError):
                found[LockUser(validate_cluster_id(cluster), user_id)] = float(at_ms)
    return found

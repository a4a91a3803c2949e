"""Rows in the marker table that show which local nodes coordinate locks or several databases.

    local.<cluster>

Programs renew the row of their local node while they depend on its ledger. Two recent rows mean that the programs of
one database do not share a ledger. The rows only cause warnings, and never decide an outcome.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from raftcoord.databases.owners import Owner
from raftcoord.databases.programs import SqlError, to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import LocalProtocolError
from raftcoord.types import validate_cluster_id

RECENT_MS: Final = 5 * 60_000
"""How long a row counts as recent after it was written."""
_RENEW_MS: Final = 2 * 60_000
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


def list_recent_clusters(session: DriverSession, now_ms: int) -> set[str]:
    """Return the ids of the clusters with a recent row. The marker table must exist."""
    return {cluster for cluster, at_ms in _read_timestamps(session).items() if now_ms - at_ms < RECENT_MS}


def renew(session: DriverSession, cluster: str, now_ms: int) -> None:
    """Refresh the timestamp row for ``cluster``, and delete the expired rows of other clusters.

    Does nothing if the row for ``cluster`` is younger than ``_RENEW_MS``. Rejected writes are ignored, because the
    database user may lack write privileges.
    """
    rows, dialect = _read_timestamps(session), session.dialect
    if now_ms - rows.get(cluster, 0) < _RENEW_MS:
        return
    with suppress(SqlError):
        for each, at_ms in rows.items():
            if each == cluster or now_ms - at_ms >= RECENT_MS:
                session.run(dialect.delete_rows(f"FROM {dialect.marks} WHERE gid = '{_LocalLedgerRow(each, '')}'"))
    with suppress(SqlError):
        session.run(dialect.add_owner(_LocalLedgerRow(cluster, "")))


def _read_timestamps(session: DriverSession) -> dict[str, float]:
    dialect, found = session.dialect, {}
    query = f"SELECT gid, {dialect.marked_ms} FROM {dialect.marks} WHERE gid >= '{_PREFIX}' AND gid < 'local/'"
    for gid, at_ms in execute(session, query, reads=True).rows:
        with suppress(LocalProtocolError):
            found[validate_cluster_id(to_text(gid).removeprefix(_PREFIX))] = float(at_ms)
    return found

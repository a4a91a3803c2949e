"""The name of a prepared branch in a database.

    PostgreSQL, SQLite    rc1.<cluster>.<txid>.<branch>
    MariaDB, MySQL        gtrid rc1.<cluster>.<txid>, bqual <branch>

It consists of [a-z0-9.-], so it can be quoted in SQL where a driver takes no parameters. ``parse`` returns None for
every name that ``make`` would not have written. Such a branch belongs to another program, and raftcoord does
not touch it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftcoord.errors import LocalProtocolError
from raftcoord.types import Branch, TxId, checked_branch, checked_cluster_id

PREFIX: Final = "rc1."
"""The version of this format. A later one gets another number, so that older resolvers ignore its branches."""

XA_FORMAT: Final = 1
"""The default formatID of XA START."""

XA_PART_BYTES_MAX: Final = 64
"""The largest gtrid and bqual (MAXGTRIDSIZE and MAXBQUALSIZE of the XA specification)."""

POSTGRESQL_BYTES_MAX: Final = 199
"""The largest gid of PREPARE TRANSACTION, which must be shorter than 200 bytes."""


class Gid(NamedTuple):
    """One branch of one transaction of one cluster. Create it with ``make`` or ``parse``, which check the parts."""

    cluster: str
    txid: TxId
    branch: Branch

    @property
    def gtrid(self) -> str:
        """XA's name of the transaction."""
        return f"{PREFIX}{self.cluster}.{self.txid.hex()}"

    @property
    def bqual(self) -> str:
        """XA's name of the branch."""
        return self.branch

    @property
    def xid(self) -> str:
        """Both, quoted for XA statements."""
        return f"'{self.gtrid}','{self.branch}'"

    def __str__(self) -> str:
        return f"{PREFIX}{self.cluster}.{self.txid.hex()}.{self.branch}"


def make(cluster: object, txid: object, branch: object) -> Gid:
    """Raises LocalProtocolError if a part is invalid."""
    return Gid(checked_cluster_id(cluster), TxId.parse(txid), checked_branch(branch))


def parse(text: object) -> Gid | None:
    """The Gid with this text, or None if it is not one of raftcoord."""
    if not isinstance(text, str) or not text.startswith(PREFIX):
        return None
    parts = text.removeprefix(PREFIX).split(".")
    if len(parts) != 3:
        return None
    try:
        read = make(*parts)
    except LocalProtocolError:
        return None
    return read if str(read) == text else None  # TxId.parse also accepts capitals, and raftcoord never writes them


def parse_xa(format_id: object, gtrid_bytes: object, bqual_bytes: object, joined: object) -> Gid | None:
    """The Gid in one row of XA RECOVER (formatID, gtrid_length, bqual_length, data), or None if it is not one
    of raftcoord.
    """
    if isinstance(joined, (bytes, bytearray)):
        joined = bytes(joined).decode("latin-1")
    if not isinstance(joined, str) or not isinstance(gtrid_bytes, int) or not isinstance(bqual_bytes, int):
        return None
    if format_id != XA_FORMAT or gtrid_bytes + bqual_bytes != len(joined) or not 0 < gtrid_bytes < len(joined):
        return None
    return parse(f"{joined[:gtrid_bytes]}.{joined[gtrid_bytes:]}")

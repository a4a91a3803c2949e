"""The name of a prepared branch in a database.

    PostgreSQL, SQLite    rc1.<cluster>.<txid>.<branch>
    MariaDB, MySQL        gtrid rc1.<cluster>.<txid>, bqual <branch>

It consists of [a-z0-9.-], so it can be quoted in SQL where a driver takes no parameters. ``parse`` returns None for
every name that ``make`` would not have written. Such a branch belongs to another program, and raftcoord does
not touch it.
"""

from typing import Final, NamedTuple

from raftcoord._internal import no_nodes
from raftcoord.errors import LocalProtocolError
from raftcoord.types import Branch, TxId, validate_branch, validate_cluster_id

PREFIX: Final = "rc1."
"""The prefix contains the format version, so that older resolvers ignore branches in a newer format."""

XA_FORMAT: Final = 1
"""The default formatID of XA START."""

POSTGRESQL_BYTES_MAX: Final = 199
"""The maximum gid length that PREPARE TRANSACTION accepts."""


class Gid(NamedTuple):
    """The globally unique identifier of a branch. Create it with ``make`` or ``parse``, which validate the parts."""

    cluster: str
    txid: TxId
    branch: Branch

    @property
    def has_nodes(self) -> bool:
        """Whether the branch's client has nodes. If not, the branch is never prepared, and needs no owner."""
        return self.cluster != no_nodes.CLUSTER_ID

    @property
    def gtrid(self) -> str:
        """The XA global transaction identifier."""
        return f"{PREFIX}{self.cluster}.{self.txid.hex()}"

    @property
    def xid(self) -> str:
        """The gtrid and bqual, quoted for use in XA statements."""
        return f"'{self.gtrid}','{self.branch}'"

    def __str__(self) -> str:
        return f"{PREFIX}{self.cluster}.{self.txid.hex()}.{self.branch}"


def make(cluster: object, txid: object, branch: object) -> Gid:
    """Build a Gid from its parts. Raises LocalProtocolError if a part is invalid."""
    return Gid(validate_cluster_id(cluster), TxId.parse(txid), validate_branch(branch))


def parse(text: object) -> Gid | None:
    """Parse ``text`` as a Gid. Return None if raftcoord did not generate it."""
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
    """Parse an XA RECOVER row (formatID, gtrid_length, bqual_length, data). Return None if it is not raftcoord's."""
    if isinstance(joined, (bytes, bytearray)):
        joined = bytes(joined).decode("latin-1")
    if not isinstance(joined, str) or not isinstance(gtrid_bytes, int) or not isinstance(bqual_bytes, int):
        return None
    if format_id != XA_FORMAT or gtrid_bytes + bqual_bytes != len(joined) or not 0 < gtrid_bytes < len(joined):
        return None
    return parse(f"{joined[:gtrid_bytes]}.{joined[gtrid_bytes:]}")

"""The cluster version, which identifies the formats that all members can read.

Releases differ in the commands that they write to the log, and in the tables of node.db and of ledger copies. One
number covers all of that. Each command and each table names the version that introduced it, and a release can read the
versions from OLDEST to NEWEST. While nodes of two releases run in one cluster, they write nothing that the older one
cannot read. So any node can go back to the previous release and keep its data.

    the first leader   raises a new cluster to the version that every member can read: there is no earlier release
                       to go back to
    an operator        raises the version when all nodes run a newer release and are to stay with it
    after that         nodes that have applied the change propose the new commands, which therefore follow it in every
                       log; node.db gets the new tables; nodes of the previous release are refused by the others, and by
                       the format of their own node.db

Nodes of two releases apply the same log. So the effect of a command may change only with the version: its rule checks
``number``. New kinds of messages are not part of the log. They depend on the peer's release, and not on the version.

The version is also the format of node.db. A release that is too old finds it in the header of the file and reports it.
"""

from typing import Any, ClassVar, Final, NamedTuple, Self

from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    Table,
    TableContent,
    TableField,
    Tables,
    unreadable_entry_error,
)

OLDEST: Final = 3
"""The lowest version that this release can run in. A cluster keeps its version until `raftcoord upgrade`."""
NEWEST: Final = 9
"""The highest version that this release can write. No ``since`` may be above it."""

DIGESTS_VERSION: Final = 4
"""The first cluster version in which decisions and submit requests may carry a payload digest."""

CAUSES: Final = 6
"""The first cluster version in which an ABORT may store a cause and a code."""

KEPT_LOCKS_VERSION: Final = 7
"""The first cluster version in which a lock that is kept for a transaction admits that transaction's requests.

Below it, only the same function can acquire a kept lock again, and ``wound=True`` can preempt one.
"""

SHARED_KEYS_VERSION: Final = 7
"""The first cluster version in which the ledger has the keys that sign tickets.

Below it, a node's keys are lost when it stops. A caller that signs its own tickets must then take another node's key.
"""

LOSSES_VERSION: Final = 8
"""The first cluster version in which the ledger has each branch's latest commits, and keeps its losses."""

KEYS_VERSION: Final = 8
"""The first cluster version in which the ledger binds each submit's key to its time."""

RESULTS_VERSION: Final = 8
"""The first cluster version in which a COMMIT may store the participants' results."""

SAGA_ORDER_VERSION: Final = 8
"""The first cluster version in which the ledger has the steps of a saga, and keeps the order of their undos."""

FOUNDED_VERSION: Final = 9
"""The first cluster version in which a new ledger records when it was founded."""

LOCAL_SECRET_VERSION: Final = 9
"""The first cluster version in which a local node serves only programs that present its directory's secret."""

_DEFAULT_VERSION: Final = 3
"""The default version of a ledger that stores none. This value must never change."""


class RaiseVersion(NamedTuple):
    """Raise the cluster to this version. The proposer has checked that every member can read it."""

    version: int

    def bounds_error(self, horizon_ms_max: int) -> str:
        return ""

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, int(version)) if type(version) is int:
                if version > NEWEST:
                    raise unreadable_entry_error(f"version {version} of the cluster, and this release knows {NEWEST}")
                return cls(version)
        return None


class ClusterVersion(Table):
    """Stores the cluster version in ``number``."""

    name = "version"
    fields: ClassVar[dict[str, TableField]] = {"version": TableField(_DEFAULT_VERSION)}

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.number: int = stored.fields.get("version", _DEFAULT_VERSION)

    def _raise_version(self, command: RaiseVersion, term: int, index: int) -> ApplyResult:
        if command.version <= self.number:
            return UNCHANGED
        was = self.number
        self.number = self.pending.fields["version"] = command.version
        for table in self.ledger:
            table.on_version_raised(was, self.number, index)
        return CHANGED

    commands: ClassVar[dict[int, CommandKind]] = {14: CommandKind(RaiseVersion, _raise_version)}

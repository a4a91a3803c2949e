"""The ledger table that stores the cluster id, its founding time, its ticket keys and the enrolled identities."""

from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple, Self

from raftcoord import limits
from raftcoord.core.tables.table import (
    CHANGED,
    UNCHANGED,
    ApplyResult,
    CommandKind,
    Table,
    TableChange,
    TableContent,
    TableField,
    Tables,
)
from raftcoord.core.tables.ticket_keys import TICKET_KEYS_FIELD, SetTicketKeys
from raftcoord.core.tables.version import FOUNDED_VERSION, SHARED_KEYS_VERSION, ClusterVersion
from raftcoord.errors import check
from raftcoord.types import is_identity


class SetClusterId(NamedTuple):
    """Set the cluster id (16 hex digits). Only the first such command takes effect.

    ``founded_ms`` is the first leader's clock (Unix time, ms). It must be None below FOUNDED_VERSION.
    """

    cluster: str
    founded_ms: int | None = None

    def bounds_error(self, horizon_ms_max: int) -> str:
        return ""

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, str(cluster)):
                return cls(cluster)
            case (_, str(cluster), founded_ms) if type(founded_ms) is int:
                return cls(cluster, founded_ms)
        return None


class ReplaceIdentity(NamedTuple):
    """Set the ``identity`` (32 hex digits) of node ``name``, replacing any earlier value."""

    name: str
    identity: str

    def bounds_error(self, horizon_ms_max: int) -> str:
        return ""

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, str(name), str(identity)) if len(name) <= limits.NAME_LENGTH_MAX and is_identity(identity):
                return cls(name, identity)
        return None


class ClusterIdTable(Table):
    """Stores the cluster id ("" before bootstrap), the ticket keys, and the enrolled identities by node name."""

    name = "founding"
    fields: ClassVar[dict[str, TableField]] = {
        "cluster": TableField(""),
        "founded_ms": TableField(0),
        "enrolled": TableField({}),
        "ticket_keys": TICKET_KEYS_FIELD,
    }

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.cluster: str = stored.fields.get("cluster", "")
        self.founded_ms: int = stored.fields.get("founded_ms", 0)
        """When the cluster was founded (Unix time, ms). It is 0 if that happened below FOUNDED_VERSION."""
        self.enrolled: Mapping[str, str] = dict(stored.fields.get("enrolled", {}))
        self.ticket_keys: SetTicketKeys = stored.fields.get("ticket_keys", TICKET_KEYS_FIELD.default)

    def _set_cluster_id(self, command: SetClusterId, term: int, index: int) -> ApplyResult:
        if self.cluster:
            return UNCHANGED
        self.cluster = self.pending.fields["cluster"] = command.cluster
        if command.founded_ms and self.ledger[ClusterVersion].number >= FOUNDED_VERSION:
            self.founded_ms = self.pending.fields["founded_ms"] = command.founded_ms
        return CHANGED

    def _replace_identity(self, command: ReplaceIdentity, term: int, index: int) -> ApplyResult:
        full = len(self.enrolled) >= max(limits.NODES_ALLOWED) and command.name not in self.enrolled
        if full or self.enrolled.get(command.name) == command.identity:
            return UNCHANGED
        self.enrolled = self.pending.fields["enrolled"] = {**self.enrolled, command.name: command.identity}
        return CHANGED

    def _set_ticket_keys(self, command: SetTicketKeys, term: int, index: int) -> ApplyResult:
        if command.number != self.ticket_keys.number + 1:
            return UNCHANGED
        self.ticket_keys = self.pending.fields["ticket_keys"] = command
        return CHANGED

    @classmethod
    def check_change(cls, before: Mapping[str, Any], change: TableChange) -> None:
        """Raise Halt if the change would overwrite the cluster id."""
        old = before["cluster"]
        new = change.fields.get("cluster", old)
        check(old in ("", new), f"the cluster's id would change from {old} to {new}")

    commands: ClassVar[dict[int, CommandKind]] = {
        4: CommandKind(SetClusterId, _set_cluster_id),
        7: CommandKind(ReplaceIdentity, _replace_identity),
        25: CommandKind(SetTicketKeys, _set_ticket_keys, since=SHARED_KEYS_VERSION),
    }

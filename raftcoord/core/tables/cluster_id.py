"""The ledger table that stores the cluster id and legacy node identities."""

from __future__ import annotations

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
from raftcoord.errors import check
from raftcoord.types import is_identity


class SetClusterId(NamedTuple):
    """Set the cluster id (16 hex digits). Only the first such command takes effect."""

    cluster: str

    def bounds_error(self, horizon_ms_max: int) -> str:
        return ""

    @classmethod
    def read(cls, row: tuple[Any, ...]) -> Self | None:
        match row:
            case (_, str(cluster)):
                return cls(cluster)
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
    """Stores the cluster id ("" before bootstrap) and the enrolled node identities, keyed by node name."""

    name = "founding"
    fields: ClassVar[dict[str, TableField]] = {"cluster": TableField(""), "enrolled": TableField({})}

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self.cluster: str = stored.fields.get("cluster", "")
        self.enrolled: Mapping[str, str] = dict(stored.fields.get("enrolled", {}))

    def _set_cluster_id(self, command: SetClusterId, term: int, index: int) -> ApplyResult:
        if self.cluster:
            return UNCHANGED
        self.cluster = self.pending.fields["cluster"] = command.cluster
        return CHANGED

    def _replace_identity(self, command: ReplaceIdentity, term: int, index: int) -> ApplyResult:
        full = len(self.enrolled) >= max(limits.NODES_ALLOWED) and command.name not in self.enrolled
        if full or self.enrolled.get(command.name) == command.identity:
            return UNCHANGED
        self.enrolled = self.pending.fields["enrolled"] = {**self.enrolled, command.name: command.identity}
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
    }

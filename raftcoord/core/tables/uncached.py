"""The base class of tables that keep their rows on disk, so that a node's memory does not grow with them."""

from typing import Any

from raftcoord.core.tables.table import Table, TableChange, TableContent, Tables


class UncachedTable(Table):
    """A table that has in memory only the changes that are not stored yet. Its RowFormat has ``is_cached=False``."""

    def __init__(self, ledger: Tables, stored: TableContent) -> None:
        super().__init__(ledger, stored)
        self._read_stored = stored.older
        self._storing: list[TableChange] = []
        """The changes that are being written, oldest first."""

    def _get(self, key: bytes) -> Any:
        """Return the item with this key, or None."""
        for change in (self.pending, *reversed(self._storing)):
            if key in change.puts:
                return change.puts[key]
            if key in change.deletes:
                return None
        return self._read_stored(key)

    def _delete(self, key: bytes) -> None:
        self.pending.puts.pop(key, None)
        self.pending.deletes[key] = None

    def take_change(self) -> TableChange:
        self._storing.append(super().take_change())
        return self._storing[-1]

    def on_stored(self, change: TableChange) -> None:
        self._storing = [each for each in self._storing if each is not change]

"""Calls a function when the ledger may have decided or completed a transaction."""

from collections.abc import Callable, Iterable

from raftcoord.core.tables.locks import affected_txids
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.types import TxId


class LedgerWatch:
    """The callbacks for watched branches. Its cost depends on the applied entries, and not on the number of watches."""

    def __init__(self, replica: ReplicatedLedger) -> None:
        self._replica = replica
        self._callbacks: dict[TxId, dict[str, Callable[[], None]]] = {}
        self._seen_index = replica.applied_index
        replica.listeners.on_applied.append(self._on_applied)

    def add(self, txid: TxId, branch: str, callback: Callable[[], None]) -> None:
        """Call ``callback`` after each change of ``txid``, until ``discard`` is called."""
        self._callbacks.setdefault(txid, {})[branch] = callback

    def discard(self, txid: TxId, branch: str) -> None:
        callbacks = self._callbacks.get(txid)
        if callbacks is not None and callbacks.pop(branch, None) is not None and not callbacks:
            del self._callbacks[txid]

    def _on_applied(self) -> None:
        first_index = self._seen_index + 1
        self._seen_index = self._replica.applied_index
        if self._callbacks:
            for txid in self._list_changed(first_index):
                for callback in list(self._callbacks.get(txid, {}).values()):
                    callback()

    def _list_changed(self, first_index: int) -> Iterable[TxId]:
        changed: list[TxId] = []
        for index in range(first_index, self._seen_index + 1):
            entry = self._replica.applied_entry(index)
            if entry is None:  # a snapshot has replaced the ledger
                return list(self._callbacks)
            _, commands = entry
            changed += (txid for command in commands for txid in affected_txids(command))
        return changed

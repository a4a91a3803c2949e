"""Connects a participant's ``StoreHistory`` with the nodes. api/losses.py has the messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftcoord.api.losses import LossReport, StoreState
from raftcoord.api.operations import REPORT_LOSS
from raftcoord.participants.history import StoreHistory
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.tls.principals import Role
from raftcoord.types import TxId


class LossReports:
    """Reports the losses in ``history`` to the nodes, and ends them when an operator has acknowledged them."""

    def __init__(self, name: str, history: StoreHistory) -> None:
        self.history = history
        history.name = history.name or name
        self._name = name
        self._recorded: dict[TxId, int] = {}
        """For each lost transaction that the ledger has, a log index at which its loss was not yet acknowledged."""
        self._is_reporting = False

    def list_unrecorded(self) -> list[TxId]:
        """Return the lost transactions that no node has confirmed."""
        return [txid for txid in self.history.get_lost() if txid not in self._recorded]

    def apply_state(self, state: StoreState) -> None:
        """Apply the last state of the node whose request is next. Another node may lag behind it, or be ahead."""
        self.history.is_stopped_by_cluster = state.has_loss
        if self._recorded and not state.has_loss:
            self._accept([txid for txid, index in self._recorded.items() if index <= state.applied_index])

    def report(self, conn: Connection, on_done: Callable[[], None]) -> None:
        """Send the unrecorded losses to a node, unless a report is in flight. ``on_done`` follows a success."""
        txids = self.list_unrecorded()
        if not txids or self._is_reporting:
            return

        def on_reply(error: RpcError | None, result: Any) -> None:
            self._is_reporting = False
            match None if error else result:
                case {"has_loss": True, "index": int(index)}:
                    self._recorded.update(dict.fromkeys(txids, index))
                case {"has_loss": False}:
                    self._accept(txids)
                case _:
                    return
            on_done()

        request = REPORT_LOSS.encode(LossReport(self._name, tuple(txids)))
        conn.call(REPORT_LOSS.methods[Role.PARTICIPANT], request, on_reply)
        self._is_reporting = True

    def _accept(self, txids: list[TxId]) -> None:
        self.history.accept(txids)
        for txid in txids:
            self._recorded.pop(txid, None)

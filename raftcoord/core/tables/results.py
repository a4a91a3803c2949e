"""The return values of a committed submit's participants, if its caller has asked for them.

A row is added with its COMMIT (decisions.py), and can be read as long as that decision is kept.
"""

from typing import ClassVar, NamedTuple

from raftcoord.core.tables.table import RowFormat, format_txid, make_keyed_row_format
from raftcoord.core.tables.uncached import UncachedTable
from raftcoord.core.tables.version import RESULTS_VERSION
from raftcoord.types import TxId


class StoredResults(NamedTuple):
    """The results of ``txid``. ``packed`` is a MessagePack map, keyed by participant name."""

    txid: TxId
    packed: bytes


class Results(UncachedTable):
    """The ledger table of results."""

    name = "results"
    rows: ClassVar[RowFormat] = make_keyed_row_format(
        name,
        ("txid",),
        key=lambda txid: (bytes(txid),),
        write=lambda results: ((bytes(results.txid),), results[1:]),
        read=lambda txid, fields: StoredResults(TxId(txid), *fields),
        called=lambda txid, *_: f"the results of transaction {format_txid(txid)}",
        since=RESULTS_VERSION,
    )._replace(is_cached=False)

    def put(self, txid: TxId, packed: bytes) -> None:
        self.pending.puts[txid] = StoredResults(txid, packed)

    def get_packed(self, txid: TxId) -> bytes | None:
        """Return the results of a transaction whose COMMIT is kept, or None if it has stored none."""
        stored: StoredResults | None = self._get(txid)
        return None if stored is None else stored.packed

"""Sorts the committed txids of a store that cannot return them in order."""

import sqlite3
from collections.abc import Callable, Iterable

from raftcoord.admin.doctor.branch_readers import Unreadable
from raftcoord.types import TxId

AddPage = Callable[[Iterable[TxId]], object]


class SortedCopy:
    """A copy of the txids in a temporary file, so that memory use does not grow. SQLite deletes the file."""

    def __init__(self) -> None:
        self._db: sqlite3.Connection | None = None

    def read(self, scan: Callable[[AddPage], None], since: bytes, before: bytes, limit: int) -> list[TxId]:
        """Return the newest ``limit`` txids with ``since <= txid < before``. Raises Unreadable.

        If there is no copy, ``scan`` must pass all txids to its argument, in any order. It may repeat some.
        """
        sql = "SELECT DISTINCT txid FROM txids WHERE txid >= ? AND txid < ? ORDER BY txid DESC LIMIT ?"
        try:
            if self._db is None:
                self._db = _make_copy(scan)
            return [TxId(raw) for (raw,) in self._db.execute(sql, (bytes(since), bytes(before), limit))]
        except sqlite3.Error as error:
            raise Unreadable(
                f"its txids cannot be sorted in a temporary file: {error}. Set TMPDIR to a directory with free space"
            ) from None

    def discard(self) -> None:
        """Delete the copy. The next ``read`` makes a new one."""
        if self._db is not None:
            self._db.close()
            self._db = None


def _make_copy(scan: Callable[[AddPage], None]) -> sqlite3.Connection:
    db = sqlite3.connect("")
    try:
        db.execute("CREATE TABLE txids (txid BLOB)")
        scan(lambda page: db.executemany("INSERT INTO txids VALUES (?)", ((bytes(txid),) for txid in page)))
        db.execute("CREATE INDEX by_txid ON txids (txid)")  # last, because inserts in random order are slow
        db.commit()
    except BaseException:
        db.close()
        raise
    return db

"""Finds the pages of a table or index in node.db, so that a drill can damage one.

The layout is described in https://sqlite.org/fileformat2.html, section 1.6. Pages in node.db-wal are ignored.
"""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from raftcoord.storage.schema import PAGE_BYTES, connect

_INTERIOR_TYPES: Final = (2, 5)
_ROW_COUNT: Final = slice(3, 5)
_LAST_CHILD: Final = slice(8, 12)


def iter_pages(node_db: Path, tree: str) -> Iterator[int]:
    """Yield the file offsets of the pages of the table or index ``tree``. The page with the lowest keys is first."""
    with closing(connect(node_db, "mode=ro")) as db:
        [(root,)] = db.execute("SELECT rootpage FROM sqlite_schema WHERE name = ?", (tree,)).fetchall()
    return _iter_subtree(node_db.read_bytes(), root)


def _iter_subtree(content: bytes, number: int) -> Iterator[int]:
    offset = (number - 1) * PAGE_BYTES
    page = content[offset : offset + PAGE_BYTES]
    if page[0] in _INTERIOR_TYPES:
        for row in range(int.from_bytes(page[_ROW_COUNT])):
            pointer = _LAST_CHILD.stop + 2 * row
            cell = int.from_bytes(page[pointer : pointer + 2])
            yield from _iter_subtree(content, int.from_bytes(page[cell : cell + 4]))
        yield from _iter_subtree(content, int.from_bytes(page[_LAST_CHILD]))
    yield offset


def hide_last_row(node_db: Path, tree: str) -> None:
    """Lower the row count of the first page of ``tree``. SQLite then skips a row without reporting an error."""
    at = next(iter_pages(node_db, tree)) + _ROW_COUNT.start
    with node_db.open("r+b") as file:
        file.seek(at)
        count = int.from_bytes(file.read(2))
        file.seek(at)
        file.write((count - 1).to_bytes(2))

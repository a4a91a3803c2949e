"""The decisions that have waited longest for a branch.

Nodes list the newest first, so this is a binary search by time.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftcoord.api.answers import Row
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.types import TxId

LATE_MS: Final = 2_000
"""A decision counts as late after this time (ms). An acknowledgement normally takes a fraction of a second."""

ROWS: Final = 500
"""Rows in one answer."""


class LateDecisions(NamedTuple):
    """Oldest first. ``is_all`` False: there are more. ``rows`` has some of the oldest and then the newest."""

    rows: list[Row]
    is_all: bool


async def waiting(client: AsyncClient, rows_max: int = ROWS) -> LateDecisions:
    """The decisions that are older than LATE_MS and that a branch has not acknowledged. Raises Unavailable."""
    late_ms = TxId.new().ms - LATE_MS
    newest = await _open_before(client, late_ms, rows_max)
    is_all = len(newest) < rows_max
    oldest = newest if is_all else await _oldest(client, newest[-1]["txid"].ms, rows_max)
    rows = {row["txid"]: row for row in (*reversed(oldest), *reversed(newest)) if row["at_ms"] <= late_ms}
    return LateDecisions(list(rows.values()), is_all)


async def _oldest(client: AsyncClient, until_ms: int, rows_max: int) -> list[Row]:
    """Search for a time before which some transactions began, but fewer than ``rows_max``."""
    none_ms, found = 0, list[Row]()
    while until_ms - none_ms > 1:
        middle_ms = (none_ms + until_ms) // 2
        rows = await _open_before(client, middle_ms, rows_max)
        if not rows:
            none_ms = middle_ms
            continue
        until_ms, found = middle_ms, rows
        if len(rows) < rows_max:
            break
    return found


async def _open_before(client: AsyncClient, ms: int, rows_max: int) -> list[Row]:
    return await client.transactions("open", limit=rows_max, before=TxId.new(ms, bytes(10)))

"""Limits how many groups of decisions overlap in node.db.

A lookup or a page of a listing reads every group whose range includes its txid (core/tables/decision.py). Txids usually
arrive in order, so there are only one or two. But the txids of a payment file share one time and arrive in random
order, so the group of each write would overlap all earlier ones.

Such decisions get one row each. A stored file can have them in groups, which are sorted into new ones when the
node opens node.db or installs a snapshot.
"""

import heapq
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import groupby, islice
from pathlib import Path
from typing import Final, NamedTuple

from raftcoord.core.tables.decision import (
    GROUP_FLAG,
    GROUP_FLAGS,
    GROUP_MAX,
    ROWS,
    DecisionRow,
    decode_decisions,
    decode_newest_first,
    encode_decision_rows,
    end_of_span,
    group_lookup_sql,
)
from raftcoord.storage.errors import corruption_error

OVERLAP_MAX: Final = 4
"""A new group is stored only if no txid is then in the range of more than this many groups of its verdict."""

STORED_OVERLAP_MAX: Final = 64
"""Stored groups are rewritten if more than this many overlap. A page reads that many in a few milliseconds.

Slow transactions also make groups overlap, so a low limit could make an upgrade rewrite the whole ledger.
"""

_TXID_BYTES: Final = 16
_KEY_BYTES: Final = 2 * _TXID_BYTES
_GROUPS_PER_QUERY: Final = 1_000

# Each list has a new key, followed by the stored keys that it overlaps. The result is one row, because fetching a row
# can wait for the interpreter lock (see BulkInsert).
_SELECT_OVERLAPPING: Final = """
    WITH added(key, flags, span_end) AS (VALUES {values})
    SELECT coalesce(group_concat(keys, ' '), '') FROM (
        SELECT hex(key) || group_concat(hex(txid), '') AS keys
        FROM added CROSS JOIN decisions INDEXED BY decisions_by_flags
        WHERE decisions.flags = added.flags AND txid > substr(key, 17) AND txid < span_end AND substr(txid, 17) < key
        GROUP BY key
    )
"""
_SELECT_KEYS: Final = "SELECT txid FROM decisions INDEXED BY decisions_by_flags WHERE flags = ? ORDER BY txid"
_IN_SPAN: Final = "INDEXED BY decisions_by_flags WHERE flags = ? AND txid BETWEEN ? AND ?"


class CrowdedSpan(NamedTuple):
    """The groups of one verdict and span of time, of which more than STORED_OVERLAP_MAX overlap."""

    flags: int
    first_key: bytes
    last_key: bytes


def ungroup_overlapping(connection: sqlite3.Connection, rows: Sequence[DecisionRow]) -> list[DecisionRow]:
    """Return the new ``rows``, with one row per decision instead of each group that would exceed OVERLAP_MAX."""
    added = [(key, flags, end_of_span(key)) for key, flags, _, _ in rows if flags & GROUP_FLAG]
    refused: set[bytes] = set()
    for at in range(0, len(added), _GROUPS_PER_QUERY):
        refused.update(_select_overlapping(connection, added[at : at + _GROUPS_PER_QUERY]))
    result: list[DecisionRow] = []
    for row in rows:
        if row[0] in refused:
            result += map(ROWS.pack, decode_decisions(*row))
        else:
            result.append(row)
    return result


def _select_overlapping(connection: sqlite3.Connection, added: Sequence[tuple[bytes, int, bytes]]) -> Iterator[bytes]:
    """Yield the keys of the ``added`` groups that would exceed OVERLAP_MAX."""
    sql = _SELECT_OVERLAPPING.format(values=", ".join(["(?, ?, ?)"] * len(added)))
    [(lists,)] = connection.execute(sql, [value for group in added for value in group]).fetchall()
    for joined in map(bytes.fromhex, lists.decode().split()):
        keys = [joined[at : at + _KEY_BYTES] for at in range(0, len(joined), _KEY_BYTES)]
        if _overlap_exceeds(keys, OVERLAP_MAX):
            yield keys[0]


def find_crowded_spans(connection: sqlite3.Connection) -> list[CrowdedSpan]:
    """Return the spans whose groups must be rewritten. This reads only the index."""
    found = []
    for flags in GROUP_FLAGS:
        with closing(connection.execute(_SELECT_KEYS, (flags,))) as cursor:
            for _, in_span in groupby((key for (key,) in cursor), end_of_span):
                keys = list(in_span)
                if _overlap_exceeds(keys, STORED_OVERLAP_MAX):
                    found.append(CrowdedSpan(flags, keys[0], keys[-1]))
    return found


def _overlap_exceeds(keys: Sequence[bytes], limit: int) -> bool:
    """Return whether any txid is in the range of more than ``limit`` of the groups with these keys."""
    if len(keys) <= limit:
        return False
    firsts = sorted(key[_TXID_BYTES:] for key in keys)
    lasts = sorted(key[:_TXID_BYTES] for key in keys)
    # When range number n + limit begins, at least n ranges must have ended.
    return any(first <= last for first, last in zip(firsts[limit:], lasts, strict=False))


def take_crowded(connection: sqlite3.Connection, path: Path, span: CrowdedSpan) -> list[DecisionRow]:
    """Delete the groups of ``span``, and return their decisions in rows that do not overlap."""
    groups = _take_groups(connection, path, _IN_SPAN, span)
    decisions = heapq.merge(*(decode_newest_first(*row) for row in groups), reverse=True)
    rows = []
    while neighbours := list(islice(decisions, GROUP_MAX)):
        rows += encode_decision_rows(neighbours, 0)
    return rows


def take_trimmed(connection: sqlite3.Connection, path: Path, bound: bytes) -> list[DecisionRow]:
    """Delete the groups whose range includes ``bound``, and return them without the decisions below it."""
    rows = []
    for row in _take_groups(connection, path, *group_lookup_sql(bound)):
        left = [decision for decision in decode_decisions(*row) if decision.txid >= bound]
        rows += encode_decision_rows(left, 0)
    return rows


def _take_groups(
    connection: sqlite3.Connection, path: Path, condition: str, parameters: Sequence[object]
) -> list[DecisionRow]:
    """Delete and return the rows that match ``condition``. Raises CorruptionError if one is damaged."""
    rows = connection.execute(f"SELECT * FROM decisions {condition}", parameters).fetchall()
    for row in rows:
        if not ROWS.is_right(*row):  # otherwise the damaged group would get a valid checksum
            raise corruption_error(path, f"{ROWS.called(*row)} has a wrong checksum")
    if rows:
        connection.execute(f"DELETE FROM decisions {condition}", parameters)
    return rows

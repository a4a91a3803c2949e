"""Finds the submits of a key whose creation time is not known, for `raftcoord txn why --key`.

The end of an attempt's txid depends only on the key and the attempt's number (client/keys.py). The ledger has no index
for it, so the search compares the txids of three bounded listings:

    the open transactions       an order that is stuck, whatever its age
    the end of the Raft log     the latest decisions, whatever their creation time
    the newest txids            recent orders, even if the log was compacted or is full of other entries
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raftcoord import limits
from raftcoord.api import operations
from raftcoord.api.times import format_timestamp
from raftcoord.client.keys import txid_for
from raftcoord.client.synchronous import Client
from raftcoord.types import State, TxId

ATTEMPTS_MAX: Final = 1_000
"""The number of attempts per creation time that the search recognises."""
OPEN_MAX: Final = 100_000
"""The maximum number of open transactions that are read."""
RECENT_MAX: Final = 5_000
"""The number of log entries, and of the newest txids, that are read. A node keeps fewer timelines in memory."""

_TIME_BYTES: Final = 6
_TIMEOUT_S: Final = 3.0


class FoundAttempt(NamedTuple):
    """An attempt of a key, with its number."""

    number: int
    txid: TxId
    state: State
    is_open: bool


class KeySearch:
    """One search for a key. ``not_searched`` has a sentence for each part of the ledger that ``run`` has not read."""

    def __init__(self, client: Client, key: str) -> None:
        self._client = client
        any_time_ms = 1 << 40
        self._numbers = {txid_for(key, any_time_ms, number)[_TIME_BYTES:]: number for number in range(ATTEMPTS_MAX)}
        self._found: dict[TxId, FoundAttempt] = {}
        self.not_searched = ["Submits that are still undecided were not searched."]

    def run(self) -> list[list[FoundAttempt]]:
        """Return the attempts that were found, in one list for each creation time. Raises Unavailable.

        Requests with an open attempt come first, and then the newest.
        """
        if oldest := self._search_listing("open", OPEN_MAX):
            self.not_searched.append(
                f"Only the newest {OPEN_MAX:,} open transactions were searched, back to {format_timestamp(oldest.ms)}."
            )
        if oldest := self._search_listing(None, RECENT_MAX):
            count = self._search_log()
            self.not_searched.append(
                f"Finished transactions that were created at or before {format_timestamp(oldest.ms)} were not "
                f"searched, unless they are among the latest {count:,} decisions."
            )
        else:
            self.not_searched.append("Finished transactions older than the retention period cannot be found.")
        by_time: dict[int, list[FoundAttempt]] = {}
        for attempt in sorted(self._found.values()):
            by_time.setdefault(attempt.txid.ms, []).append(attempt)
        return sorted(by_time.values(), key=lambda its: (not any(each.is_open for each in its), -its[0].txid.ms))

    def _search_listing(self, state: str | None, count_max: int) -> TxId | None:
        """Search the newest transactions in ``state``. Returns the last one that was read, or None if all were."""
        before = None
        for count in range(0, count_max, limits.ROWS_MAX):
            limit = min(limits.ROWS_MAX, count_max - count)
            rows = self._client.admin.transactions(state, limit=limit, before=before, timeout=_TIMEOUT_S)
            for row in rows:
                self._compare(row["txid"], row["state"], is_open=bool(row["outstanding"]))
            if len(rows) < limit:
                return None
            before = rows[-1]["txid"]
        return before

    def _search_log(self) -> int:
        """Search the latest decisions, and return their number."""
        end = self._client.admin.ask(operations.WATCH, None, "", timeout=_TIMEOUT_S).upto
        after = max(0, end - RECENT_MAX)
        count = 0
        while after < end:
            page = self._client.admin.ask(operations.WATCH, after, "", timeout=_TIMEOUT_S)
            for each in page.outcomes:
                if each.state is not State.FORGOTTEN:
                    self._compare(each.txid, each.state, is_open=False)
                    count += 1
            after = page.upto
        return count

    def _compare(self, txid: TxId, state: State, *, is_open: bool) -> None:
        if (number := self._numbers.get(txid[_TIME_BYTES:])) is not None:
            self._found.setdefault(txid, FoundAttempt(number, txid, state, is_open))

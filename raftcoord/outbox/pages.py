"""Reads and deletes the messages of one topic for its relay.

A page leaves out the keys that are held back or being sent. A held key can have any number of messages, and the server
must not examine them again for every page:

- In PostgreSQL and SQLite, pages begin after a *floor*: a message up to which all messages belong to held keys.
- MariaDB and MySQL do not show which writers are open, which the floor needs. They use an index of the keys instead.
- If a read is slow anyway, the same read is repeated only after a pause.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftcoord.databases.protocols import to_text
from raftcoord.databases.session import DriverSession, execute
from raftcoord.limits import OutboxBounds
from raftcoord.outbox.messages import OutboxMessage, literal

_INITIAL_PAGE_ROWS: Final = 16
"""Size of the first page, in rows. Later pages adapt to the message size."""
_REREAD_DELAY_FACTOR: Final = 20
"""Limits how often a read that reached the end of the table is repeated.

The delay before the next read is this factor times the previous read's duration.
"""
_REREAD_DELAY_S_MAX: Final = 5.0
_FLOOR_UPDATE_INTERVAL_S: Final = 0.5
"""Seconds between attempts to advance the floor, the position after which pages start."""


class RowId(NamedTuple):
    """Identifies a message. The number is not enough, because SQLite reuses the numbers of deleted rows."""

    number: int
    id: str


class MessagePager:
    """Pages through the messages of ``topic`` in ``table``. ``rows`` is the size of the next page."""

    def __init__(self, session: DriverSession, table: str, topic: str, bounds: OutboxBounds) -> None:
        self.rows = min(_INITIAL_PAGE_ROWS, bounds.page_rows)
        self._session = session
        self._sql = session.database.statements.outbox
        self._table = table
        self._topic = topic
        self._from_topic_sql = f"FROM {table} WHERE topic = '{topic}'"
        self._bounds = bounds
        self._floor: RowId | None = None
        self._below: dict[str, int] = {}
        """The keys that can have messages below the floor, with the number of their first message."""
        self._newest: tuple[int, int] | None = None
        """The next candidate for the floor, as ``(message number, writer bound)``.

        The bound covers the transactions that were open when the number was read; see ``OutboxSql.writers``.
        """
        self._raise_at = 0.0
        self._exhausted: frozenset[str] = frozenset()
        """The keys that the last read left out, if it reached the end of the table."""
        self._repeat_at = 0.0
        self.has_skipped_read = False
        """Whether the last page was empty for another reason than a lack of messages."""

    def exclude_new_messages(self) -> None:
        """Limit the pages to the messages that exist now."""
        ((newest,),) = self._query(f"SELECT MAX(number) {self._from_topic_sql}")
        self._from_topic_sql += f" AND number <= {int(newest or 0)}"

    def reread(self, failed: Collection[RowId]) -> list[OutboxMessage]:
        """Reread the ``failed`` messages, and return those that still exist. Pass at most ``rows`` messages."""
        numbers, ids = ", ".join([str(each.number) for each in failed]), {each.id for each in failed}
        found = [each for each in self._select_messages(f" AND number IN ({numbers})") if each.id in ids]
        if len(found) < len(failed):  # if numbers were reused, the key can have messages below the missing one
            self._floor = None
        return found

    def read_oldest(self, without: Collection[str], held: Mapping[str, int], now: float) -> list[OutboxMessage]:
        """Return a page of the oldest messages, excluding the keys in ``without``.

        ``held`` contains the excluded keys whose delivery has failed. It maps each key to the number of that key's
        first message. ``now`` is the monotonic time in seconds.
        """
        self._move_floor(held, now)
        self.has_skipped_read = True
        if self._exhausted and now < self._repeat_at and self._exhausted.issubset(without):
            return []
        began = time.monotonic()
        page = self._select_messages(self._build_page_filter(without), self._sql.by_index)
        self._repeat_at = now + min(_REREAD_DELAY_FACTOR * (time.monotonic() - began), _REREAD_DELAY_S_MAX)
        if not self._has_floor_row():
            self._floor = None
            return []
        self.has_skipped_read = False
        self._exhausted = frozenset(without if len(page) < self.rows else ())
        return page

    def adapt_page_size(self, page: Sequence[OutboxMessage]) -> None:
        """Choose the size of the next page, assuming that its messages are about as large as those in ``page``."""
        if page:
            fitting = len(page) * self._bounds.page_bytes // max(1, sum(len(each.body) for each in page))
            self.rows = max(1, min(fitting, 2 * self.rows, self._bounds.page_rows))

    def delete(self, accepted: list[RowId]) -> None:
        """Delete the ``accepted`` messages from the table, one page at a time.

        Deleted entries are removed from the list, so the call can be repeated after an error.
        """
        delete = self._sql.delete.format(self._table)
        while some := accepted[: self._bounds.page_rows]:
            numbers, ids = ", ".join([str(each.number) for each in some]), "', '".join([each.id for each in some])
            execute(self._session, f"{delete} WHERE number IN ({numbers}) AND id IN ('{ids}')")
            del accepted[: len(some)]

    def _select_messages(self, conditions: str, ahead: Sequence[str] = ()) -> list[OutboxMessage]:
        columns = f"number, id, message_key, {self._sql.body}, at_ms"
        sql = f"SELECT {columns} {self._from_topic_sql}{conditions} ORDER BY number LIMIT {self.rows}"
        return [
            OutboxMessage(int(number), to_text(message_id), self._topic, to_text(key), to_text(body), int(at_ms))
            for number, message_id, key, body, at_ms in execute(self._session, *ahead, sql, reads=True).rows
        ]

    def _build_page_filter(self, without: Collection[str]) -> str:
        keys = ", ".join(literal(self._session.database, key) for key in without)
        above = f" AND number > {self._floor.number}" if self._floor else ""
        return f"{above} AND message_key NOT IN ({keys})" if keys else above

    # -- the floor ----------------------------------------------------------------------------------------------------

    def _move_floor(self, held: Mapping[str, int], now: float) -> None:
        if not held or self._sql.writers is None:
            self._floor = self._newest = None
            return
        released = [number for key, number in self._below.items() if held.get(key) != number]
        if self._floor and released and min(released) <= self._floor.number:
            self._set_floor_before(str(min(released)))
        self._below = dict(held)
        if now >= self._raise_at:
            self._raise_at = now + _FLOOR_UPDATE_INTERVAL_S
            self._raise_floor(*self._sql.writers)

    def _raise_floor(self, after_writers: str, oldest_writer: str) -> None:
        """Raise the floor past the messages whose keys are held back after a failed delivery.

        The floor is the position after which pages start.

        An open transaction can still commit a message whose number is lower than the newest visible number. This method
        therefore records the newest number first. It raises the floor only after all transactions that were writing at
        that moment have finished.
        """
        if self._newest is None:
            newest = f"SELECT number {self._from_topic_sql}{self._build_page_filter(())} ORDER BY number DESC LIMIT 1"
            for number, writer in self._query(f"SELECT number, {after_writers} FROM ({newest}) AS newest"):
                self._newest = int(number), int(writer)
        if self._newest is not None and int(self._query(f"SELECT {oldest_writer}")[0][0]) > self._newest[1]:
            end, self._newest = self._newest[0] + 1, None
            others = f"{self._from_topic_sql}{self._build_page_filter(self._below)} AND number < {end}"
            self._set_floor_before(f"COALESCE((SELECT number {others} ORDER BY number LIMIT 1), {end})")

    def _set_floor_before(self, number: str) -> None:
        rows = self._query(
            f"SELECT number, id {self._from_topic_sql} AND number < {number} ORDER BY number DESC LIMIT 1"
        )
        self._floor = RowId(int(rows[0][0]), to_text(rows[0][1])) if rows and self._has_floor_row() else None

    def _has_floor_row(self) -> bool:
        """Return whether the message at the floor still exists, or True if there is no floor.

        If that message was deleted manually, new messages may get numbers below the floor.
        """
        if self._floor is None:
            return True
        rows = self._query(f"SELECT id FROM {self._table} WHERE number = {self._floor.number}")
        return bool(rows) and to_text(rows[0][0]) == self._floor.id

    def _query(self, sql: str) -> Sequence[Sequence[Any]]:
        return execute(self._session, *self._sql.by_index, sql, reads=True).rows

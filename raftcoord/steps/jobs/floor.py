"""Chooses where a poll starts, so that its cost does not depend on the number of finished jobs.

A finished job leaves dead index entries at its former due times. The server cannot remove them while a long transaction
holds a snapshot, and PostgreSQL keeps their pages until the next vacuum. A poll that starts at 0 reads all of them.

A poll therefore starts shortly before the end of the previous one. A row can still appear below that point, for example
because its prepared branch commits late. So every second poll looks back twice as far, every fourth poll four times as
far, and so on, up to a rare poll that starts at 0. The additional delay of such a row is at most a fifth of its
lateness, and at most 26 seconds. This needs no signal from the row's writer.
"""

import random
from typing import Final

_TICK_MS: Final = 400
"""The poll interval. Additional polls within a tick, as after a notification, have the shortest look-back."""
_LOOK_BACK_MS_MIN: Final = 5_000
_DOUBLINGS: Final = 6
"""A poll starts at 0 once in 2 ** _DOUBLINGS ticks."""


class PollFloor:
    """The lower bound for the polls of one table. Times are those of the database's clock.

    ``is_needed`` is false for SQLite, which leaves no dead entries. All its polls start at 0.
    """

    def __init__(self, *, is_needed: bool) -> None:
        self._is_needed = is_needed
        self._polled_ms = self._unread_ms = 0
        self._phase = random.randrange(1 << _DOUBLINGS)  # workers look back at different times

    def start_ms(self, now_ms: int) -> int:
        """Return the earliest time that a poll must read. A look-back is repeated until ``advance`` is called."""
        before, now = (each // _TICK_MS + self._phase for each in (self._polled_ms, now_ms))
        doublings = ((before ^ now) >> 1).bit_length()  # the highest bit of the tick counter that has changed
        if doublings >= _DOUBLINGS or not self._is_needed:
            return 0
        return max(0, min(self._unread_ms, min(self._polled_ms, now_ms) - (_LOOK_BACK_MS_MIN << doublings)))

    def advance(self, now_ms: int) -> None:
        """Record that a poll has read from ``start_ms(now_ms)`` to ``now_ms``."""
        self._polled_ms = self._unread_ms = now_ms

    def include(self, due_ms: int) -> None:
        """Make the next poll start no later than ``due_ms``."""
        self._unread_ms = min(self._unread_ms, due_ms)

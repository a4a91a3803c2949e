"""Chooses the error for a request whose objects differ after a restart of its transaction.

Usually another request has changed a row, and the caller can send the request again. But a view with ``join`` or
``isolation_level`` can restart in every request. If its hooks load a value that raftcoord cannot load again, such as a
filtered collection, that advice would never help, so the program is refused instead.
"""

from __future__ import annotations

import threading
from collections.abc import Container
from time import monotonic
from typing import Any, Final, NamedTuple

from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.integrations.sqlalchemy import internals
from raftcoord.integrations.sqlalchemy.loaded_objects import Change

_REPEATS_MAX: Final = 3
"""After this many consecutive requests with the same difference, other requests are no longer the likely cause."""
_REMEMBERED_MAX: Final = 1024


class HookQueries:
    """The filters of a session's read-only queries, and the time of the latest query."""

    def __init__(self) -> None:
        self.filtered: set[Any] = set()
        """The attributes that a loader option has given their own SQL."""
        self.latest_at = 0.0

    def observe(self, query: Any) -> None:
        self.filtered.update(each.attribute for each in internals.list_loads(query) if each.has_own_sql)
        self.latest_at = monotonic()


class _Streak(NamedTuple):
    length: int
    latest_at: float


_streaks: Final[dict[tuple[str, Change], _Streak]] = {}
"""The differences that a view has found in consecutive requests, keyed by the view's name and the difference."""
_mutex: Final = threading.Lock()


def make_changed_error(view: str, change: Change) -> Unavailable:
    return Unavailable(
        f"{view} did not run after its transaction was restarted, because {change} is no longer what the request's "
        "hooks or dependencies have loaded. Send the request again"
    )


def check_repeatable(view: str, change: Change, queries: HookQueries) -> None:
    """Raise LocalProtocolError if every request would find ``change`` after the restart that precedes the view."""
    if change.mapper.attrs.get(change.name) in queries.filtered or _count(view, change, queries) >= _REPEATS_MAX:
        raise LocalProtocolError(
            f"{view} did not run, because `join` or `isolation_level` restarts its transaction, and raftcoord cannot "
            f"load {change} again as the request's hooks or dependencies have filtered, computed or set it. Move that "
            "code into the view, or filter with with_loader_criteria. Instead of `isolation_level`, you can also set "
            "the level on the engine"
        )


def forget_changes(view: str, unchanged: Container[Any]) -> None:
    """End the streaks of the objects whose identities are in ``unchanged``."""
    with _mutex:
        for name, change in list(_streaks):
            if name == view and change.key in unchanged:
                del _streaks[name, change]


def _count(view: str, change: Change, queries: HookQueries) -> int:
    """Return how many consecutive requests have found ``change``.

    This finds the causes that no query shows, such as ``set_committed_value`` or a JSON value that a hook has changed.
    """
    with _mutex:
        streak = _streaks.pop((view, change), _Streak(0, 0.0))
        if queries.latest_at >= streak.latest_at:  # concurrent requests can all have missed one write
            streak = _Streak(streak.length + 1, monotonic())
        _streaks[view, change] = streak
        if len(_streaks) > _REMEMBERED_MAX:
            del _streaks[next(iter(_streaks))]
        return streak.length

"""Chooses the error for a request whose objects differ after a restart of its transaction.

Usually another request has changed a row, and the caller can send the request again. But a view with ``join`` or
``isolation_level`` can restart in every request. If its hooks load a value that raftcoord cannot load again, such as a
filtered collection, that advice would never help, so the program is refused instead.
"""

import threading
from collections.abc import Container
from time import monotonic
from typing import Any, Final, NamedTuple

from raftcoord.errors import LocalProtocolError, Unavailable
from raftcoord.integrations.sqlalchemy.loaded_objects import Change

_STREAK_MAX: Final = 10
"""After this many consecutive requests in which one attribute differs, a further request is unlikely to succeed."""
_REMEMBERED_MAX: Final = 1024


class _Streak(NamedTuple):
    """Consecutive requests to one view in which the same attribute of one object has differed."""

    length: int
    values_hash: int
    latest_at: float


_streaks: Final[dict[tuple[str, Any, str], _Streak]] = {}
"""This process's streaks, keyed by the view's name, the object's identity and the attribute's name."""
_mutex: Final = threading.Lock()


def make_changed_error(view: str, change: Change, filtered: Container[Any]) -> Unavailable:
    """Return the error for ``change``. ``filtered`` has the attributes that the hooks have given their own SQL."""
    if change.mapper.attrs.get(change.name) in filtered:
        return Unavailable(
            f"{view} did not run after its transaction was restarted, because the request's hooks or dependencies "
            f"have loaded {change} with a filter or expression that raftcoord cannot repeat. Send the request again. "
            "To allow retries, filter with with_loader_criteria, or move that query into the view"
        )
    return Unavailable(
        f"{view} did not run after its transaction was restarted, because {change} is no longer what the request's "
        "hooks or dependencies have loaded. Send the request again"
    )


def check_repeatable(view: str, change: Change, filtered: Container[Any], began_at: float) -> None:
    """Raise LocalProtocolError if every request would find ``change`` after the restart that precedes the view.

    ``began_at`` is the time at which the hooks' transaction began.
    """
    if change.mapper.attrs.get(change.name) in filtered or _keeps_recurring(view, change, began_at):
        raise LocalProtocolError(
            f"{view} did not run, because `join` or `isolation_level` restarts its transaction, and raftcoord cannot "
            f"load {change} again as the request's hooks or dependencies have filtered, computed or set it. Move that "
            "code into the view, or filter with with_loader_criteria. Instead of `isolation_level`, you can also set "
            "the level on the engine"
        )


def forget_changes(view: str, unchanged: Container[Any]) -> None:
    """End the streaks of the objects whose identities are in ``unchanged``."""
    with _mutex:
        for name, key, attribute in list(_streaks):
            if name == view and key in unchanged:
                del _streaks[name, key, attribute]


def _keeps_recurring(view: str, change: Change, began_at: float) -> bool:
    """Record ``change``, and return whether the hooks seem to cause it, as with ``set_committed_value``."""
    subject = view, change.key, change.name
    with _mutex:
        earlier = _streaks.get(subject)
        if earlier is not None and began_at < earlier.latest_at:  # concurrent requests can all have missed one write
            return False
        length = 1 if earlier is None else earlier.length + 1
        _streaks[subject] = _Streak(length, change.values_hash, monotonic())
        if len(_streaks) > _REMEMBERED_MAX:
            del _streaks[next(iter(_streaks))]
    # With the same values as before, the row had its present content before the hooks read it.
    return earlier is not None and (earlier.values_hash == change.values_hash or length >= _STREAK_MAX)

"""Decides when it is safe to finish a branch that is bound to its session, as in MariaDB.

This module uses no I/O, clock or randomness.

If another session ends such a branch while its own session is closing or was reset, the server reports success but
keeps the transaction, unlisted and with its locks, until it restarts. So the resolver waits for three things,
in this order:

1. The branch's lock is free (``HoldingSessions.locking``).
2. The session that had the lock has left the server's list of sessions.
3. ``settle_ms`` have passed. The server removes a session from the list just before it detaches the transaction.

If a branch was prepared without a lock, only an attempt shows that its session exists. That session is one of those
that were listed at the time, and the next attempt waits until one of them has ended.
"""

import math

from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import HoldingSessions
from raftcoord.limits import ResolverBounds


class HolderTracker:
    """Tracks which database session holds a prepared branch.

    A tracker is valid only for the lifetime of one resolver connection. All times are in seconds.
    """

    __slots__ = ("_bounds", "_changed_at", "_decided_at", "_had_lock", "_suspects", "_tried_at", "is_locked", "session")

    def __init__(self, bounds: ResolverBounds) -> None:
        self.session: int | None = None
        """The id of the session that last held the branch's lock, or None if no such session is connected."""
        self.is_locked = False
        self._bounds = bounds
        self._had_lock = False
        self._suspects: frozenset[int] = frozenset()
        self._changed_at = math.inf
        self._decided_at = math.inf
        self._tried_at = 0.0

    def observe(self, gid: Gid, holders: HoldingSessions, now: float) -> None:
        """Update which session holds the branch. ``now`` must be taken after ``holders`` was read."""
        locking = holders.locking.get(gid)
        session = self.session if locking is None and self.session in holders.sessions else locking
        if (session, locking is not None) != (self.session, self.is_locked):
            self._changed_at = now
        if not self._suspects <= holders.sessions:
            self._changed_at, self._tried_at = now, -math.inf
        self._changed_at = min(self._changed_at, now)
        self.session, self.is_locked = session, locking is not None
        self._had_lock = self._had_lock or self.is_locked
        self._suspects &= holders.sessions

    def wait_s(self, now: float) -> float:
        """Return 0 if the branch can safely be finished now, otherwise the seconds to wait before checking again."""
        if self.session is not None:
            return (self._bounds.every_ms if self.is_locked else self._bounds.settle_ms) / 1000
        if self._suspects and now < self._tried_at + self._bounds.retry_ms_max / 1000:
            return self._bounds.every_ms / 1000
        return max(0.0, self._changed_at + self._bounds.settle_ms / 1000 - now)

    def is_overdue(self, now: float) -> bool:
        """Return whether a session has held the decided branch for at least ``held_ms``.

        The timer starts at the first call of this method. It restarts when the session releases the branch's lock,
        because a release does not prove that the session was reset. The session may have just finished the branch.
        """
        self._decided_at = min(self._decided_at, now)
        since = self._decided_at if self.session is None else max(self._decided_at, self._changed_at)
        return (self.session is not None or bool(self._suspects)) and now >= since + self._bounds.held_ms / 1000

    def record_failed_attempt(self, holders: HoldingSessions, now: float) -> bool:
        """Record that the branch is still prepared after an attempt to finish it.

        If the branch's named lock was never observed, the session that holds the branch is unknown. Every session in
        ``holders`` is then a candidate. Returns True if there is at least one candidate.
        """
        if not self._had_lock:
            self._suspects, self._tried_at = self._suspects or holders.sessions, now
        return bool(self._suspects)

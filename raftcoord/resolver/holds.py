"""Decides when it is safe to finish a branch that is bound to its session, as in MariaDB.

If another session ends such a branch while its own session is closing or was reset, the server reports success but
keeps the transaction, unlisted and with its locks, until it restarts. So the resolver waits for three things,
in this order:

1. The branch's lock is free (``HoldingSessions.locking``).
2. The session that had the lock has left the server's list of sessions.
3. ``settle_ms`` have passed. The server removes a session from the list just before it detaches the transaction.

If a branch was prepared without a lock, only an attempt shows that its session exists. That session is one of those
that were listed at the time, and the next attempt waits until one of them has ended.
"""

import logging
import math
from typing import Final

from raftcoord.databases.error_descriptions import quote_error
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import HoldingSessions, SqlError
from raftcoord.limits import ResolverBounds
from raftcoord.resolver.context import SweepContext
from raftcoord.resolver.results import SweepRecorder
from raftcoord.resolver.rules import Act, TrackedBranch

log: Final = logging.getLogger("raftcoord.resolver")

STUCK_MESSAGE: Final = (
    "still prepared after an attempt to {0} it: the session that prepared it may still be open; close that session"
)
_HELD_MESSAGE: Final = "decided, but connection {0} still holds it, and {1}; end it with: KILL CONNECTION {0}"


class HolderTracker:
    """Tracks which database session holds a prepared branch. Uses no I/O, clock or randomness.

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


class BranchHolders:
    """Waits for the sessions that hold the resource's prepared branches, and ends those that take too long."""

    def __init__(self, context: SweepContext, recorder: SweepRecorder) -> None:
        self._context = context
        self._session = context.session
        self._recorder = recorder
        self._holders: HoldingSessions | None = None
        self._holds: dict[Gid, HolderTracker] = {}
        """Holds are tracked per connection, because a restarted server reuses session ids."""

    def update(self, prepared: list[Gid]) -> None:
        self._holders = self._session.run(self._session.dialect.read_holders(prepared)) if prepared else None
        if self._holders is None:
            self._holds = {}
            return
        self._holds = {gid: self._holds.get(gid) or HolderTracker(self._context.bounds) for gid in prepared}
        now = self._context.now()
        for gid, hold in self._holds.items():
            hold.observe(gid, self._holders, now)

    def postpone_if_held(self, gid: Gid, act: Act, branch: TrackedBranch) -> bool:
        """Postpone a decided branch if its original session may still hold it. Return whether it was postponed.

        If the branch has been held for too long, also try to terminate that session.
        """
        hold = self._holds.get(gid)
        if hold is None or not (wait_s := hold.wait_s(self._context.now())):
            return False
        if hold.is_overdue(self._context.now()):
            branch.reason = self._kill_holding_session(gid, act, hold)
            wait_s = min(wait_s, self._context.bounds.settle_ms / 1000)
        self._recorder.postpone(gid, branch, wait_s)
        return True

    def postpone_after_failure(self, gid: Gid) -> bool:
        """Postpone a branch that stayed prepared, if an unknown session may hold it. Return whether one may."""
        if not self._holders or not self._holds[gid].record_failed_attempt(self._holders, self._context.now()):
            return False
        self._recorder.schedule_recheck(gid, self._holds[gid].wait_s(self._context.now()))
        return True

    def _kill_holding_session(self, gid: Gid, act: Act, hold: HolderTracker) -> str:
        """Terminate the session that holds the branch. Return "" on success, otherwise the reason."""
        assert self._holders is not None
        if hold.session is None:
            return STUCK_MESSAGE.format(act.value)
        if hold.session in self._holders.busy:  # it may be committing the branch
            return _HELD_MESSAGE.format(hold.session, "is executing a statement")
        try:
            self._session.run(self._session.dialect.kill_holder(gid, hold.session, is_locked=hold.is_locked))
        except SqlError as error:
            why = f"the resolver may not end it: {self._session.database.format_error(error)}"
            return quote_error(error, _HELD_MESSAGE.format(hold.session, why))
        log.warning(
            "%s: ended connection %d, which still held the decided branch %s", self._context.name, hold.session, gid
        )
        return ""

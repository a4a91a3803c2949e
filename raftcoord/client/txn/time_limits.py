"""The deadline of a transaction, and the lock and idle timeouts that follow from it in each database."""

import math
from typing import Final

from raftcoord.api import fields
from raftcoord.client.transport.settings import ClientSettings
from raftcoord.client.txn.branches import EnlistedBranch
from raftcoord.client.txn.io import BlockIO
from raftcoord.databases.dialect import BranchLimits, SessionTimeouts
from raftcoord.databases.protocols import SqlProgram
from raftcoord.databases.session import BaseSession

_LOCK_WAIT_S_MIN: Final = 1.0
"""The minimum lock timeout for a new branch (s).

A branch can begin near or after the deadline, for example in a read-only ORM session.
"""


class TimeLimits:
    """The time limits of one transaction. ``has_home`` is whether it has a key, a step, a task or a message."""

    def __init__(self, io: BlockIO, settings: ClientSettings, timeout: float, *, has_locks: bool) -> None:
        self._io = io
        self._settings = settings
        self._timeout = timeout
        self._deadline = io.time() + timeout
        io.answer_by = self._deadline + settings.grace
        if type(timeout) is fields.DefaultTimeout and not has_locks:
            io.fixed_limit_s = timeout + settings.grace
        self._longest_step_s = 0.0
        self._limits_idle_time = False
        self._idle_limit_ms = 0

    def remaining_s(self) -> float:
        return self._timeout if self._io.fixed_limit_s else self._deadline - self._io.time()

    def enforce_timeout(self) -> None:
        """Apply the timeout to the whole transaction, because it has a key, a step, a service or a second database.

        Until then, a default timeout limits only each wait. A batch in one database can take any time, as it can
        without raftcoord.
        """
        self._io.fixed_limit_s = 0.0

    def format_expiry(self) -> str:
        return f"the timeout of {self._timeout:g} s expired"

    def record_step(self, took_s: float) -> None:
        self._longest_step_s = max(self._longest_step_s, took_s)

    def has_expired_with_short_steps(self) -> bool:
        """Return whether the timeout has expired, although no single step took that long."""
        return self.remaining_s() <= 0 and self._longest_step_s < self._timeout

    def has_expired_with_idle_limit(self) -> bool:
        """Return whether a server may have closed its connection because the timeout has expired."""
        return bool(self._idle_limit_ms) and self.remaining_s() <= 0

    def require_idle_limits(self) -> None:
        """Enforce the timeout, and require an idle timeout in every branch that begins later."""
        self.enforce_timeout()
        self._limits_idle_time = True

    def needs_idle_limit_now(self, session: BaseSession, *, has_home: bool) -> bool:
        """Return whether to set the idle timeout as soon as the branch begins.

        The timeout is otherwise set when the first step runs. That may be too late for a database other than the home
        database, because its connection may be busy streaming rows by then.
        """
        if self._limits_idle_time:
            return True
        home = self._settings.home
        if home is None or home.is_named(session.branch):
            return False
        return has_home or (home.has_steps and not session.joined)  # an ORM session may read for hours

    def idle_limit_ms(self) -> int:
        """Return the idle timeout, which is the same for all branches."""
        self._idle_limit_ms = self._idle_limit_ms or round(self._io.time_limit_s() * 1000)
        return self._idle_limit_ms

    def set_idle_limit(self, branch: EnlistedBranch, *, is_new: bool) -> SqlProgram[None]:
        dialect = branch.session.dialect
        yield from dialect.limit_idle_time(self.idle_limit_ms())
        branch.has_idle_limit = is_new or not dialect.has_local_settings

    def build_branch_limits(
        self, session: BaseSession, idle_ms: int, own: SessionTimeouts | None = None, *, has_home: bool = False
    ) -> BranchLimits:
        """Return the timeouts for a new branch.

        The lock timeout lasts at least until the deadline, so that it does not abort the transaction early.
        """
        wait_s = max(self.remaining_s(), min(self._timeout, _LOCK_WAIT_S_MIN))
        is_joined = session.joined or bool(session.preamble)
        has_deadline = bool(idle_ms) and not self._io.fixed_limit_s and (self._limits_idle_time or has_home)
        return BranchLimits(math.ceil(wait_s * 1000), idle_ms, is_joined, own, session.isolation_level, has_deadline)

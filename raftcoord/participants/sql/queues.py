"""A participant's queue of requests, and the first phase of serving it: the plans.

After each sync or round trip, the processor's caches are cold, and Python code is several times slower. So the work
that needs no database is done for many requests at once: validating and restoring payloads, and building the writes of
the branches' rows. None of the user's code runs here, so only passive payloads (payloads/passive.py) are included.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from raftcoord._internal.env import monotonic
from raftcoord.participants.interface import Commit, Reply, Request
from raftcoord.participants.managed.dispatch import Replies
from raftcoord.participants.payloads.stored import StoredBranch
from raftcoord.participants.sql.records import RowWrite, StoreGuard
from raftcoord.types import TxId

_PLANNING_S: Final = 0.002
"""How long to plan at a time (s). The plans that a queue does not reach are wasted."""


@dataclass(slots=True, eq=False)
class Plan:
    """The work that is done for a request before its transaction, and later the request's result."""

    request: Request
    guard: StoreGuard
    calls_function: bool
    mark: str = ""
    """The mark of the branch's row during the function, if it needs one."""
    is_probably_new: bool = False
    """Whether a prepare inserts its row without reading it first."""
    stored: StoredBranch | None = None
    """The record of a validated prepare, or the one that an outcome expects to find."""
    payload: Any = None
    """The payload for a prepare's function."""
    restored: tuple[Any, Any] | None = None
    """The payload and the result for an outcome's function."""
    write: RowWrite | None = None
    """The write that the request tries first. Without one, it reads its row."""
    next_guard: StoreGuard | None = None
    """The following request's guard, if this one's work is kept."""
    reply: Reply = None
    is_kept: bool = False
    """Whether the request has changed its branch, and its function has succeeded."""


class Queue:
    """The requests of one call, of which the first ones get a reply. With ``is_shared``, they share a transaction."""

    def __init__(self, requests: Sequence[Request], *, is_shared: bool = False) -> None:
        self.requests = requests
        self.is_shared = is_shared
        self.replies: Replies = []
        """The replies whose transactions have committed."""
        self.marked: set[TxId] = set()
        """The branches whose function has been called with a marked row."""
        self.until = float("inf")
        """When to begin no further request."""
        self._planned: deque[Plan] = deque()
        self._planned_count = 0

    def restart(self) -> None:
        """Continue with the first request that has no reply. Its function may have changed the plan's payload."""
        self._planned.clear()
        self._planned_count = len(self.replies)

    def take_plan(self, guard: StoreGuard, make_plan: Callable[[Request, StoreGuard], Plan]) -> Plan | None:
        """Return the next request's plan, or None after the last. A plan assumes that the earlier requests succeed."""
        if not self._planned:
            until = monotonic() + _PLANNING_S
            for request in self.requests[self._planned_count :]:
                self._planned.append(plan := make_plan(request, guard))
                guard = plan.next_guard or guard
                if monotonic() >= until:
                    break
            self._planned_count += len(self._planned)
        return self._planned.popleft() if self._planned else None

    def shares_transaction(self, plan: Plan, following: Plan) -> bool:
        """No program can tell that the commits of steps share one, because they call no function."""
        if self.is_shared:
            return True
        calls_function = plan.calls_function or following.calls_function
        return not calls_function and isinstance(plan.request, Commit) and isinstance(following.request, Commit)

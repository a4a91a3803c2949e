"""Injected bugs that show only when a waiting client loses nodes."""

from raftcoord.client.locks import AsyncLock, _Lease
from raftcoord.client.transport import failover
from raftcoord.node.locks.queue import LockQueue
from tests.consensus.injected_bugs import replacing


def _extend_unless_lost(self: AsyncLock, sent_at: float) -> None:
    if not self.lost:
        self._until = max(self._until, sent_at + self._lease.lasts_s)


grant_without_barrier = replacing((LockQueue, "_wait_after_barrier", LockQueue._wait))
"""The node reports a grant without confirming that it has a majority."""
lapsed_ticket_is_extended = replacing((AsyncLock, "renewed", _extend_unless_lost))

late_copy_is_ignored = replacing((_Lease, "expect_late_copy", lambda self, number: None))
request_stays_at_isolated_node = replacing((failover, "must_leave", lambda *_: False))

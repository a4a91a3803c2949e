"""Derives from a node's status whether the horizon is held, so that nothing is deleted and the ledger grows."""

from typing import Final

from raftcoord.api.answers import NodeStatus

LAG_MS_MAX: Final = 600_000
"""A horizon with a greater lag counts as held. It normally moves once a minute."""


def compute_lag_ms(status: NodeStatus, now_ms: float) -> float:
    """Return how far the horizon is behind the start of the retention period.

    It is 0 before the horizon has first moved, and while it waits on purpose after a recovery.
    """
    due_ms = now_ms - status["retention_ms"]
    if not status["horizon_ms"] or due_ms < status["lost_until_ms"]:
        return 0
    return max(0, due_ms - status["horizon_ms"])

"""Fields for the node statuses that tests write by hand."""

from typing import Any, Final

from raftcoord import __version__
from raftcoord.limits import RETENTION_MS_DEFAULT

IDLE_NODE: Final[dict[str, Any]] = {
    "participants": [],
    "absent": [],
    "absent_with_commits": [],
    "undecided_votes": {},
    "leader": "n1",
    "resources": [],
    "reports": [],
    "applied_index": 0,
    "epoch": 0,
    "members": [],
    "losses": [],
    "key_gap": "",
    "lost_until_ms": 0,
    "oldest_open_ms": 0,
    "horizon_ms": 0,
    "wall_ms": 0,
    "retention_ms": RETENTION_MS_DEFAULT,
    "version": __version__,
    "awaits_founding": False,
    "ledger_corrupt": False,
    "disk_hang_s": 0.0,
    "sync_s": 0.0,
    "recent_elections": 0,
    "connections": {"open": 1, "open_max": 100, "instances": 0, "instances_max": 50, "max_connections": 100},
}
"""The fields from which problems are derived, for a node that has no participants and no databases."""

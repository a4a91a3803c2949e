"""Fields for the node statuses that tests write by hand."""

from typing import Any, Final

IDLE_NODE: Final[dict[str, Any]] = {
    "participants": [],
    "absent": [],
    "absent_with_commits": [],
    "undecided_votes": {},
    "leader": "n1",
    "resources": [],
    "reports": [],
    "connections": {"open": 1, "open_max": 100, "instances": 0, "instances_max": 50, "max_connections": 100},
}
"""The fields from which problems are derived, for a node that has no participants and no databases."""

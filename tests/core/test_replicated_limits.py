"""Different releases apply the same log, so a limit that affects it may change only with the cluster version."""

import ast
from pathlib import Path

from raftcoord import core, limits

REPLICATED = {
    "ACTS_MAX": 5_000,
    "ADDRESS_LENGTH_MAX": 300,
    "BRANCHES_MAX": 64,
    "KEYS_PER_COMMAND_MAX": 500,
    "LEASES_EXPIRED_MAX": 500,
    "LOCKS_TOGETHER_MAX": 64,
    "LOCK_NAME_LENGTH_MAX": 200,
    "LOCK_NUMBER_MAX": (1 << 63) - 1,
    "LOCK_QUEUE_MAX": 1_000,
    "LOCK_TICKETS_ALL_MAX": 100_000,
    "LOCK_TICKETS_MAX": 1_000,
    "LOCK_TTL_MS_MAX": 600_000,
    "LOCK_TTL_MS_MIN": 1_000,
    "MEMBERS_MAX": 7,
    "MEMBERS_NUMBER_MAX": 1 << 31,
    "MEMBERS_PAST_MAX": 16,
    "NAME_LENGTH_MAX": 32,
    "NODES_ALLOWED": (1, 3, 5, 7),
    "PARTICIPANTS_MAX": 4_096,
    "REASON_LENGTH_MAX": 500,
    "STORED_RESULTS_BYTES_MAX": 1 << 14,
    "TIME_MS_MAX": (1 << 47) - 1,
    "WHO_LENGTH_MAX": 64,
}
"""The limits that the replicated state depends on.

To change one: docs/development/architecture.md, "change what a replicated command does".
"""


def test_replicated_limits_are_unchanged() -> None:
    folder = Path(core.__file__).parent
    trees = [ast.parse(path.read_text("utf-8")) for path in (*folder.glob("tables/*.py"), folder / "ledger.py")]
    used = {
        node.attr
        for tree in trees
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "limits"
    }
    assert {name: getattr(limits, name) for name in used} == REPLICATED

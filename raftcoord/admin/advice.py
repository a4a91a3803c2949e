"""Repair instructions that several commands show for unavailable nodes and lost decisions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raftcoord._internal import env
from raftcoord.api.leader import find_leader
from raftcoord.limits import ClockBounds
from raftcoord.types import TxId

NO_DATA: Final = "the node has no data, and cannot be added or replaced until there is a leader"


def for_down_node(name: str, answers: Mapping[str, Any]) -> str:
    """Return advice for an unreachable member. ``answers`` maps each node to its status or error."""
    start = (
        f"on the machine of {name}, run `systemctl start raftcoord`. If the node is not a service, run `raftcoord node "
        f"start {name} -c DIRECTORY` as its user"
    )
    if find_leader(answers) is None:
        return start
    return (
        f"{start}. If that machine is lost, run `raftcoord node remove {name}` and `raftcoord node invite` in the "
        "directory of the authority"
    )


def for_no_leader(answers: Mapping[str, Any]) -> str:
    """Return advice for a cluster that still has no leader after its nodes were started."""
    left = [name for name, each in answers.items() if isinstance(each, dict) and each["cluster"]]
    recover = "if most nodes have lost their data, stop all nodes and run `raftcoord recover` on"
    if left:
        return f"{recover} the machine of {max(left, key=lambda name: answers[name]['applied_index'])}"
    return (
        "check the status on a node's machine. If the nodes run at other addresses, correct any that cluster.yaml "
        f"lists, and copy cluster.yaml.members from a node's directory into this one; {recover} one that still has its "
        "data. If all nodes have lost their data, run `raftcoord restore FILE`"
    )


def for_lost_decision(txid: TxId) -> str:
    """Return advice for a transaction that has a committed branch but no decision."""
    keep = "Do not abort the transaction or undo its changes"
    if txid.ms > env.wall_ms() + ClockBounds.future_ms_max:  # beyond the lost range of any recovery
        return (
            f"the ledger has lost this decision, and its txid is ahead of this machine's clock. {keep}. If this clock "
            "is behind, correct it, stop the programs and all nodes, and run `raftcoord recover`. Otherwise a recovery "
            "cannot cover the txid: check its other branches, and make any missing change manually"
        )
    return (
        "a branch commits only after the decision, so the ledger has probably lost it, for example because the nodes' "
        f"disks were restored from snapshots. {keep}. Stop the programs and all nodes, and run `raftcoord recover`"
    )


def for_non_member(name: str, is_grown: bool) -> str:
    """Return advice for a node that is configured but is not a member of the cluster.

    ``name`` is the node's name, or its address if the node is listed in a cluster URL.
    """
    if ":" in name:
        return "remove it from RAFTCOORD_URL"
    if is_grown:
        return f"if {name} was removed, stop it and delete data/{name}. If it is new, run `raftcoord node add {name}`"
    return f"remove it from cluster.yaml, or add it: raftcoord node add {name}"

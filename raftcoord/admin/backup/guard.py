"""Refuses a recovery while nodes of the cluster run. Two clusters with one id would give two outcomes."""

from __future__ import annotations

from raftcoord.admin import advice
from raftcoord.admin.backup.recovery import running_nodes
from raftcoord.api.leader import leader_among
from raftcoord.client.members import refresh
from raftcoord.config import Config, NodeConfig
from raftcoord.core.tables.members import Members
from raftcoord.errors import ConfigError
from raftcoord.storage.known_members import as_nodes, is_grown, leftovers, rows_of


def check_down(config: Config, name: str, members: Members | None) -> None:
    """Raise ConfigError if a node runs. ``name``: the node to recover. ``members``: those in the recovered ledger."""
    in_ledger = as_nodes(config, rows_of(members))
    running = running_nodes(config, () if _is_rehearsal(config, in_ledger) else in_ledger)
    if not running:
        return
    what = f"the cluster is running (the ports of {', '.join(running)} are in use); nothing was changed"
    answers = refresh(config) if is_grown(config) else {}
    if leader_among(answers) is not None:
        is_down = name in answers and not isinstance(answers[name], dict)
        repair = f"{advice.for_down_node(name, answers)}. Then " if is_down else ""
        raise ConfigError(
            f"{what}. A majority is serving, and a recovery would lose its decisions. Instead, {repair}run `raftcoord "
            "status`"
        )
    raise ConfigError(
        f"{what}. If a majority of the nodes still have their data, start them; nothing will be lost. Otherwise, stop "
        "the running nodes and try again"
    )


def _is_rehearsal(config: Config, in_ledger: tuple[NodeConfig, ...]) -> bool:
    """Whether the copy shares no database, certificate or address with the original, which may then keep running."""
    assert config.path is not None
    others = {node.peer for node in in_ledger if node not in config.nodes}
    has_address = any(node.peer in others for node in config.nodes)
    return not (config.resources or config.tls or config.allow_remote or leftovers(config.path) or has_address)

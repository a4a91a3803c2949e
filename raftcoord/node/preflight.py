"""Checks of the machine before a node starts. They report faults that would otherwise appear much later."""

import socket
from ipaddress import ip_address
from typing import Final

from raftcoord.config import Address, Config, NodeConfig
from raftcoord.errors import ConfigError
from raftcoord.storage.directory import NETWORK_FILE_SYSTEMS, file_system_type

LISTEN_SETTING: Final = "'listen: 0.0.0.0'"


def check_machine(config: Config, node: NodeConfig) -> None:
    """Raise ConfigError if ``node`` cannot run on this machine as configured."""
    kind = file_system_type(node.data_dir)
    if kind in NETWORK_FILE_SYSTEMS and not config.allow_network_disk:
        raise ConfigError(
            f"{node.data_dir} is on a network file system ({kind}). Another machine could write to it at the same time "
            "and destroy the data, so the node was not started. Move data_dir to a local disk. If no other machine can "
            "run this node, accept it with 'allow_network_disk: true' at the top level of cluster.yaml"
        )
    if (what := explain_local_only(node)) and any(
        _is_remote(other.peer) for other in config.nodes if other is not node
    ):
        raise ConfigError(f"{what}. The node was not started. Add {LISTEN_SETTING} to node {node.name} in cluster.yaml")


def explain_local_only(node: NodeConfig) -> str:
    """Return an explanation if one of ``node``'s host names unexpectedly resolves only to loopback, otherwise "".

    Debian and Ubuntu map the machine's own name to 127.0.1.1 in /etc/hosts.
    """
    for address in (node.peer, node.client):
        here = node.listens_at(address)
        if not here.loopback and (found := _resolve_loopback(here.host)):
            return (
                f"the name {here.host} leads to {found} on this machine (see /etc/hosts). Node {node.name} would "
                "listen there, and no other machine could connect to it"
            )
    return ""


def _is_remote(address: Address) -> bool:
    return not address.loopback and not _resolve_loopback(address.host)


def _resolve_loopback(host: str) -> str:
    """Return the loopback address of ``host``, if it has no other addresses; otherwise ""."""
    try:
        found = {str(each[4][0]) for each in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)}
    except OSError:
        return ""
    return min(found) if all(ip_address(each).is_loopback for each in found) else ""

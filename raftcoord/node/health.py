"""The health check of the container image: ``python -m raftcoord.node.health`` fails unless its node responds.

A container that runs another command is healthy, unless RAFTCOORD_LIVEZ names a URL that fails.
"""

import os
import socket
import ssl
import urllib.request
from argparse import ArgumentParser
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from raftcoord.config import Address, Config, NodeConfig
from raftcoord.storage.known_members import local_nodes

_TIMEOUT_S: Final = 4.0


def check_node(arguments: Sequence[str]) -> None:
    """Probe the node that ``raftcoord node run`` started with ``arguments``. Raises OSError if it does not respond."""
    parser = ArgumentParser()
    parser.add_argument("name", nargs="?")
    parser.add_argument("-c", "--config", default=os.environ.get("RAFTCOORD_CONFIG") or "cluster.yaml")
    parser.add_argument("-o", "--output")
    parser.add_argument("--no-founding", action="store_true")
    given = parser.parse_args(arguments)
    config = Config.load(given.config)
    node = config.node(given.name) if given.name else local_nodes(config)[0]
    if node.http is None:
        address = _get_local_address(node, node.client)
        socket.create_connection((address.host, address.port), _TIMEOUT_S).close()
    else:
        _probe_url(f"{'https' if config.tls else 'http'}://{_get_local_address(node, node.http)}/livez")


def _get_local_address(node: NodeConfig, address: Address) -> Address:
    bound = node.listens_at(address)
    if not bound.everywhere:
        return bound
    return Address("::1" if ":" in bound.host else "127.0.0.1", bound.port)


def _probe_url(url: str) -> None:
    https = urllib.request.HTTPSHandler(context=ssl._create_unverified_context())  # the probe sends no secrets
    urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(url, timeout=_TIMEOUT_S).close()


def _iter_running_nodes() -> Iterator[list[str]]:
    """Yield the arguments of each ``node run`` in this container."""
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            _, is_node, arguments = os.fsdecode(path.read_bytes()).partition("\0node\0run\0")
            if is_node:
                yield arguments.split("\0")[:-1]


if __name__ == "__main__":
    if livez := os.environ.get("RAFTCOORD_LIVEZ"):
        _probe_url(livez)
    else:
        for each in _iter_running_nodes():
            check_node(each)

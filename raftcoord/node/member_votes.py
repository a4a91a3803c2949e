"""Asks the other members which participants have voted in their undecided transactions.

The peer port carries only Raft, so the node asks at the members' client ports, as its dashboard does.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from raftcoord.config import Config
from raftcoord.tls.keyring import Keyring

VotesByNode = Mapping[str, Mapping[str, str]]
"""Each node's ``undecided_votes``. A node that could not be asked is missing."""

FetchVotes = Callable[[], Awaitable[VotesByNode]]

_TIMEOUT_S: Final = 1.5
"""How long a member may take to respond. The operator's request must still succeed within its own timeout."""


async def fetch_member_votes(config: Config, keyring: Keyring | None) -> VotesByNode:
    """Return the ``undecided_votes`` of each member that responds."""
    from raftcoord.client.asynchronous import AsyncClient  # a node rarely needs the client
    from raftcoord.client.transport.settings import NodeAddress

    addresses = [NodeAddress(node.client.host, node.client.port, node.name) for node in config.nodes]
    client = AsyncClient(addresses, cluster_name=config.cluster, name="node", prefer="any", keyring=keyring)
    try:
        client._settings.learned.seed(config)
        statuses = await client.admin.nodes(timeout=_TIMEOUT_S)
    finally:
        await client.close()
    answering = (status for status in statuses.values() if isinstance(status, dict))
    return {status["node"]: status["undecided_votes"] for status in answering if "undecided_votes" in status}

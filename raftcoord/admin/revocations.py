"""Compares the nodes' revocation lists, and sends the merged list to every node."""

from pathlib import Path
from typing import NamedTuple

from raftcoord._internal.env import wall_ms
from raftcoord.api import operations
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.errors import RaftcoordError
from raftcoord.tls import issued
from raftcoord.tls.issued import IssuedCredential


class Revocations(NamedTuple):
    """The result of comparing revocation lists.

    Attributes:
        revoked: The credentials that any node or this machine has revoked.
        lacking: The nodes whose lists are incomplete.
        silent: The error for each node that did not respond.
        reload_errors: The error of each node that cannot use its new certificate or lists.
    """

    revoked: list[IssuedCredential]
    lacking: list[str]
    silent: dict[str, str]
    reload_errors: dict[str, str]


async def compare(client: AsyncClient, directory: Path) -> Revocations:
    """Compare the revocation lists of all nodes and the local ``directory``. Raises ConfigError."""
    answers = await client.ask_each(operations.REVOCATIONS)
    lists = {name: each for name, each in answers.items() if isinstance(each, dict)}
    revoked = {name: set(issued.parse(each["revoked"], issued.REVOKED, name)) for name, each in lists.items()}
    known = set(issued.read(directory, issued.REVOKED)).union(*revoked.values())
    current = {each for each in known if each.expires_s * 1000 > wall_ms()}
    lacking = [name for name, its in revoked.items() if current - its]
    silent = {name: str(each) for name, each in answers.items() if name not in lists}
    reload_errors = {name: each["reload_error"] for name, each in lists.items() if each.get("reload_error")}
    return Revocations(sorted(current, key=str), lacking, silent, reload_errors)


async def send(client: AsyncClient, found: Revocations) -> dict[str, str]:
    """Send the revocations to all nodes.

    Returns an error message for each node whose revocation list may still be incomplete, keyed by node name.
    """
    answers = await client.ask_each(operations.REVOKE, [str(each) for each in found.revoked])
    failed = {name: str(each) for name, each in answers.items() if isinstance(each, RaftcoordError)}
    return found.silent | {name: why for name, why in failed.items() if name in found.lacking}

"""Compares the revocations of the nodes, and sends them the missing ones."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from raftcoord._internal.env import wall_ms
from raftcoord.api import operations
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.errors import RaftcoordError
from raftcoord.tls import issued
from raftcoord.tls.issued import IssuedCredential


class Revocations(NamedTuple):
    """``certificates``: those that any node or this machine has revoked.

    ``tokens``: the ids of those that a node accepts and the authority does not. ``lacking``: the nodes that accept some
    of either. ``silent``: the error of each node that did not report its lists.
    """

    certificates: list[IssuedCredential]
    tokens: list[str]
    lacking: list[str]
    silent: dict[str, str]


async def compare(client: AsyncClient, directory: Path) -> Revocations:
    """Ask all nodes. ``directory``: that of this machine's certificates. Raises ConfigError if it cannot be read."""
    answers = await client.ask_each(operations.REVOCATIONS)
    lists = {name: each for name, each in answers.items() if isinstance(each, dict)}
    revoked = {name: set(issued.parse(each["revoked"], issued.REVOKED, name)) for name, each in lists.items()}
    known = set(issued.read(directory, issued.REVOKED)).union(*revoked.values())
    certificates = {each for each in known if each.expires_s * 1000 > wall_ms()}
    tokens: set[str] = set()
    if (directory / issued.AUTHORITY).exists():  # elsewhere, an unknown token may be a new one
        tokens = tokens.union(*(each["tokens"] for each in lists.values()))
        tokens -= {each.id for each in issued.read(directory, issued.TOKENS)}
    lacking = [name for name, each in lists.items() if certificates - revoked[name] or tokens & {*each["tokens"]}]
    silent = {name: str(each) for name, each in answers.items() if name not in lists}
    return Revocations(sorted(certificates, key=str), sorted(tokens), lacking, silent)


async def send(client: AsyncClient, found: Revocations) -> dict[str, str]:
    """Send the revocations to all nodes. Returns the error of each node that may still lack some."""
    answers = await client.ask_each(operations.REVOKE, [str(each) for each in found.certificates], found.tokens)
    failed = {name: str(each) for name, each in answers.items() if isinstance(each, RaftcoordError)}
    return found.silent | {name: why for name, why in failed.items() if name in found.lacking}

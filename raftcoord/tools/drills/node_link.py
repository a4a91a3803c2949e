"""A connection to one particular node, for the audit, the faults and the benchmarks.

A client asks another node if one does not answer. This connection returns the answer of its node, or an error.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal.loops import wait_until
from raftcoord.api import leader as leading
from raftcoord.api import operations
from raftcoord.api.answers import Row
from raftcoord.api.leader import Leader
from raftcoord.config import Config, NodeConfig
from raftcoord.errors import RemoteProtocolError, Unavailable
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.dial import Dialer
from raftcoord.tls.keyring import Keyring, keyring_for
from raftcoord.tools.drills.audit import LedgerRow
from raftcoord.types import NodeName, State, TxId

ASK_TIMEOUT_S: Final = 1.0
ROWS_IN_FLIGHT: Final = 256
"""Requests for ledger rows that one node gets at a time."""

LEADER_TIMEOUT_S: Final = 15.0
"""How long to wait for a leader (seconds): dozens of elections."""

_LOOK_S: Final = 0.02


class NodeLink:
    """Keeps a client connection to ``node`` open between ``start`` and ``stop``.

    ``keyring``: the certificate, with TLS.
    """

    def __init__(self, node: NodeConfig, rng: random.Random, keyring: Keyring | None = None) -> None:
        self.name: str = node.name
        self._dialer = Dialer(
            node.client.host,
            node.client.port,
            self,
            role="client",
            details=lambda: {"name": "drill"},
            rng=rng,
            on_up=lambda conn, hello: None,
            on_down=lambda reason: None,
            max_frame_bytes=limits.CLIENT_FRAME_BYTES_MAX,
            label=f"drill to {node.name}",
            tls=None if keyring is None else keyring.dialer(node.name),
        )

    def start(self) -> None:
        self._dialer.start()

    async def stop(self) -> None:
        await self._dialer.stop()

    @property
    def connection(self) -> Connection | None:
        return self._dialer.conn

    async def ask(self, method: str, params: Iterable[Any] = (), *, timeout_s: float = ASK_TIMEOUT_S) -> Any:
        """One request to this node.

        Unavailable if it is not connected, closes the connection or does not answer in time.
        """
        connection = self._dialer.conn
        if connection is None:
            raise Unavailable(f"node {self.name} cannot be reached: {self._dialer.last_error}; start it")
        try:
            async with asyncio.timeout(timeout_s):
                return await connection.request(method, list(params))
        except TimeoutError:
            raise Unavailable(f"node {self.name} did not respond to {method!r} within {timeout_s} s") from None
        except RpcError as error:
            if error.code == codes.CONNECTION_LOST:
                raise Unavailable(f"node {self.name} closed the connection; check that it is running") from None
            raise codes.to_error(error) from None

    async def rows(self, txids: Iterable[TxId], until_s: float) -> dict[TxId, LedgerRow]:
        """The rows of ``txids`` in this node's ledger. Unavailable if it does not return them by ``until_s``
        (``loop.time()``)."""
        rows: dict[TxId, LedgerRow] = {}
        waiting = iter(txids)

        async def asker(waiting: Iterator[TxId]) -> None:
            for txid in waiting:
                rows[txid] = await self._row(txid, until_s)

        try:
            async with asyncio.TaskGroup() as askers:
                for _ in range(ROWS_IN_FLIGHT):
                    askers.create_task(asker(waiting))
        except* Unavailable as errors:
            first = errors.exceptions[0]
        else:
            return rows
        raise first

    async def open_rows(self) -> list[Row]:
        """The newest decisions that a branch has not acknowledged, as this node has applied them."""
        operation = operations.TRANSACTIONS
        wanted = operation.encode(operation.given("open", limits.ROWS_MAX, None))
        return operation.answer.read(await self.ask(operation.method, wanted)).rows

    async def _row(self, txid: TxId, until_s: float) -> LedgerRow:
        loop = asyncio.get_running_loop()
        while True:
            try:
                shown = await self.ask("show", [txid])
                if shown is None:
                    state, _, _, term, index = await self.ask("status", [txid], timeout_s=5 * ASK_TIMEOUT_S)
                    return LedgerRow(State(state), (), term, index)
                return LedgerRow(State(shown["state"]), tuple(shown["outstanding"]), shown["term"], shown["index"])
            except Unavailable:
                if loop.time() >= until_s:
                    raise
                await asyncio.sleep(_LOOK_S)

    # -- the handler of the connection: nodes send no requests to clients ----------------------------------------------

    def on_open(self, conn: Connection) -> None:
        """See Handler."""

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        raise RemoteProtocolError("a hello from the end that was dialed")

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        raise RemoteProtocolError(f"the request {method!r} to a client")

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        raise RemoteProtocolError(f"the notification {method!r} to a client")

    def on_closed(self, conn: Connection, reason: str) -> None:
        """The dialer connects again."""


def links_to(config: Config, seed: int) -> dict[NodeName, NodeLink]:
    """A link to each node, by name. They are not started yet."""
    keyring = keyring_for(config.tls)
    return {node.name: NodeLink(node, random.Random(seed), keyring) for node in config.nodes}


async def shown_by(links: Iterable[NodeLink]) -> dict[str, dict[str, Any]]:
    """The status of each node that answers."""
    asked = tuple(links)
    answers = await asyncio.gather(*(link.ask("node") for link in asked), return_exceptions=True)
    return {link.name: answer for link, answer in zip(asked, answers, strict=True) if isinstance(answer, dict)}


def is_taking_part(node: dict[str, Any] | None) -> bool:
    """Whether a node with the status ``node`` leads or follows a leader. None: it does not answer."""
    return node is not None and node["role"] in ("leader", "follower") and node["leader"] is not None


async def leader_among(links: Iterable[NodeLink]) -> Leader:
    """The node that leads the latest term. Unavailable if there is none for LEADER_TIMEOUT_S."""
    asked = tuple(links)

    async def leader() -> Leader | None:
        return leading.leader_among(await shown_by(asked))

    if (found := await wait_until(leader, LEADER_TIMEOUT_S)) is None:
        raise Unavailable(f"there has been no leader for {LEADER_TIMEOUT_S:g} s; start a majority of the nodes")
    return found

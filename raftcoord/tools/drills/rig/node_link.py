"""Connections pinned to a single node, used by the audit, faults and benchmarks.

Unlike a client, a link does not fail over. It returns its own node's response or raises an error.
"""

import asyncio
import random
from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal.concurrency.loops import wait_until
from raftcoord.api import operations
from raftcoord.api.answers import Row
from raftcoord.api.reports import leader as leading
from raftcoord.api.reports.leader import Leader
from raftcoord.config import Config, NodeConfig
from raftcoord.errors import RemoteProtocolError, Unavailable, parse_abort_cause
from raftcoord.rpc import codes
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.dial import Dialer
from raftcoord.rpc.local_secret import SecretFile, build_secret_fields, find_secret
from raftcoord.tls.keyring import Keyring, load_keyring
from raftcoord.tools.drills.rig.audit import LedgerRow
from raftcoord.types import NodeName, State, TxId

REQUEST_TIMEOUT_S: Final = 1.0
ROWS_IN_FLIGHT: Final = 256
"""Maximum number of concurrent ledger row requests per node."""

LEADER_TIMEOUT_S: Final = 15.0
"""Timeout for a leader to be elected. It allows for dozens of elections."""

_RETRY_DELAY_S: Final = 0.02


class NodeLink:
    """A client connection to a single node, which reconnects automatically.

    ``keyring`` is required if the cluster uses TLS, and ``secret`` for the node of ``Client.local``.
    """

    def __init__(
        self, node: NodeConfig, rng: random.Random, keyring: Keyring | None = None, secret: SecretFile | None = None
    ) -> None:
        self.name: str = node.name
        self._dialer = Dialer(
            node.client.host,
            node.client.port,
            self,
            role="client",
            details=lambda: {"name": "drill"} | build_secret_fields(secret),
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

    async def request(self, method: str, params: Iterable[Any] = (), *, timeout_s: float = REQUEST_TIMEOUT_S) -> Any:
        """Send a request to this node and return the result.

        Raises Unavailable if the node is not connected, disconnects or times out.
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

    async def fetch_ledger_rows(self, txids: Iterable[TxId], until_s: float) -> dict[TxId, LedgerRow]:
        """Fetch this node's ledger rows for ``txids``. Raises Unavailable after loop time ``until_s``."""
        rows: dict[TxId, LedgerRow] = {}
        waiting = iter(txids)

        async def fetch_rows(waiting: Iterator[TxId]) -> None:
            for txid in waiting:
                rows[txid] = await self._fetch_row(txid, until_s)

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(ROWS_IN_FLIGHT):
                    group.create_task(fetch_rows(waiting))
        except* Unavailable as errors:
            first = errors.exceptions[0]
        else:
            return rows
        raise first

    async def fetch_open_decisions(self) -> list[Row]:
        """Fetch this node's newest decisions that still have unacknowledged branches."""
        operation = operations.TRANSACTIONS
        wanted = operation.encode(operation.build_request("open", limits.ROWS_MAX, None))
        return operation.answer.read(await self.request(operation.method, wanted)).rows

    async def _fetch_row(self, txid: TxId, until_s: float) -> LedgerRow:
        loop = asyncio.get_running_loop()
        while True:
            try:
                row = await self.request("show", [txid])
                if row is None:
                    state, _, _, term, index = await self.request("status", [txid], timeout_s=5 * REQUEST_TIMEOUT_S)
                    return LedgerRow(State(state), (), term, index)
                state = State(row["state"])
                cause = parse_abort_cause(row["cause"]) if state is State.ABORTED else None
                return LedgerRow(state, tuple(row["outstanding"]), row["term"], row["index"], cause, row["reason"])
            except Unavailable:
                if loop.time() >= until_s:
                    raise
                await asyncio.sleep(_RETRY_DELAY_S)

    # -- the handler of the connection: nodes send no requests to clients ----------------------------------------------

    def on_open(self, conn: Connection) -> None:
        """Do nothing, because a new connection needs no setup."""

    def on_hello(self, conn: Connection, role: str, details: dict[str, Any]) -> dict[str, Any]:
        raise RemoteProtocolError("a hello from the end that was dialed")

    def on_request(self, conn: Connection, request_id: int, method: str, params: list[Any]) -> None:
        raise RemoteProtocolError(f"the request {method!r} to a client")

    def on_notify(self, conn: Connection, method: str, params: list[Any]) -> None:
        raise RemoteProtocolError(f"the notification {method!r} to a client")

    def on_closed(self, conn: Connection, reason: str) -> None:
        """Do nothing, because the dialer reconnects automatically."""


def create_links(config: Config, seed: int) -> dict[NodeName, NodeLink]:
    """Create an unstarted link to each node, keyed by node name."""
    keyring = load_keyring(config.tls)
    secret = find_secret(config, None)
    return {node.name: NodeLink(node, random.Random(seed), keyring, secret) for node in config.nodes}


async def fetch_statuses(links: Iterable[NodeLink]) -> dict[str, dict[str, Any]]:
    """Return the status of each responsive node, keyed by name."""
    asked = tuple(links)
    answers = await asyncio.gather(*(link.request("node") for link in asked), return_exceptions=True)
    return {link.name: answer for link, answer in zip(asked, answers, strict=True) if isinstance(answer, dict)}


def is_active_member(node: dict[str, Any] | None) -> bool:
    """Return whether the status ``node`` describes a leader, or a follower that has a leader.

    ``node`` is None if the node did not respond. The result is then False.
    """
    return node is not None and node["role"] in ("leader", "follower") and node["leader"] is not None


async def wait_for_leader(links: Iterable[NodeLink]) -> Leader:
    """Return the leader of the latest term. Raises Unavailable after LEADER_TIMEOUT_S without a leader."""
    asked = tuple(links)

    async def leader() -> Leader | None:
        return leading.find_leader(await fetch_statuses(asked))

    if (found := await wait_until(leader, LEADER_TIMEOUT_S)) is None:
        raise Unavailable(f"there has been no leader for {LEADER_TIMEOUT_S:g} s; start a majority of the nodes")
    return found

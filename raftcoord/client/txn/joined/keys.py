"""A client's copies of the keys that sign tickets. Each node has its own keys, and only in memory."""

from __future__ import annotations

import math
import threading
from time import sleep
from typing import Any, Final

from raftcoord._internal.env import monotonic
from raftcoord.api import operations
from raftcoord.client.transport.cluster_requests import ClusterRequests
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord.client.transport.side_channel import SideChannel
from raftcoord.errors import ConfigError, LocalProtocolError

_SIGNING_KEY_TTL_S: Final = 300.0
"""How long a caller signs with one key (s). The issuing node keeps the key valid for at least another hour."""
_FETCH_INTERVAL_S_MIN: Final = 0.2
"""The minimum interval between key fetches, so that forged key ids cannot flood the nodes (s)."""
_REQUEST_TIMEOUT_S: Final = 1.0


class TicketKeys:
    """A thread-safe cache of ticket signing keys."""

    def __init__(self, side_channel: SideChannel) -> None:
        self._side_channel = side_channel
        self._signing = "", ""
        self._connections: set[object] = set()
        """The connections that were open when the signing key was fetched."""
        self._unknown_id = ""
        self._signing_until = self._fetched_at = -math.inf
        self._valid: dict[str, tuple[str, float]] = {}
        """(key, expiry time) pairs, keyed by key id."""
        self._fetching = threading.Lock()

    async def get_signing_key(self, requests: ClusterRequests, seconds: float) -> tuple[str, str]:
        """Return the id and the key for a new ticket. Raises ConfigError or Unavailable.

        The key is replaced after a connection has closed, because no service can fetch the key of a stopped node.
        """
        has_lost_node = self._connections - await requests.send(RequestExecutor.list_connections)
        if has_lost_node or monotonic() >= self._signing_until:
            try:
                found = await requests.ask(operations.TICKET_KEY, seconds=seconds)
            except LocalProtocolError as error:
                raise ConfigError(
                    f"the service was not called, because a node did not issue a ticket key ({error}). Upgrade any "
                    "node that runs raftcoord 0.4 or earlier"
                ) from None
            if found["id"] == self._unknown_id or found.get("stopping"):
                each_s = min(_REQUEST_TIMEOUT_S, seconds / 4)
                another = await requests.send(lambda nodes: nodes.send_to_other_node(operations.TICKET_KEY, each_s))
                found = another or found
            self._connections = await requests.send(RequestExecutor.list_connections)
            self._signing, self._signing_until = (found["id"], found["key"]), monotonic() + _SIGNING_KEY_TTL_S
        return self._signing

    def discard_signing_key(self, key_id: str) -> None:
        """Discard the current signing key if it has this id, because a service may have failed to fetch it.

        This happens if the node that issued the key is down, has restarted, or is unreachable.
        """
        if key_id == self._signing[0]:
            self._unknown_id, self._signing_until = key_id, -math.inf

    def get_cached(self, key_id: str) -> str | None:
        key, expires_at = self._valid.get(key_id, (None, math.inf))
        return key if monotonic() < expires_at else None

    def fetch(self, key_id: str) -> str | None:
        """Fetch the signing keys from the nodes, and return the one with ``key_id``, or None.

        This method blocks. The request is skipped if another thread has just fetched the keys.
        """

        def cache_keys(answer: Any) -> bool:
            now = monotonic()
            for each in answer["valid"]:
                self._valid[each["id"]] = each["key"], now + each["left_ms"] / 1000
            return key_id in self._valid

        needed_at = monotonic()
        with self._fetching:
            if self.get_cached(key_id) is None and self._fetched_at < needed_at:
                sleep(max(0.0, self._fetched_at + _FETCH_INTERVAL_S_MIN - monotonic()))
                for expired in [each for each in self._valid.copy() if self.get_cached(each) is None]:
                    del self._valid[expired]
                self._fetched_at = monotonic()
                self._side_channel.broadcast_until(operations.TICKET_KEY, cache_keys, _REQUEST_TIMEOUT_S)
        return self.get_cached(key_id)

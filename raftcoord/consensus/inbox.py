"""Passes the events of the peer connections to the Raft group, in the order of their arrival."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from raftcoord.consensus.engine import Message
from raftcoord.consensus.group import Group
from raftcoord.consensus.host import Host
from raftcoord.consensus.peers import Peers
from raftcoord.consensus.snapshot_transfer import SnapshotInstaller
from raftcoord.consensus.wire import size_of
from raftcoord.errors import RaftcoordError, RemoteProtocolError, Superseded
from raftcoord.limits import NodeBounds
from raftcoord.telemetry.events import LinkChanged, MessageReceived, Observers

_LEADER_SILENCE_TIMEOUTS: Final = 4
"""After this many response timeouts without a message, a stalled node assumes that the leader is gone."""


class Inbox:
    """Implements ``PeerListener`` (peers.py) by queueing each event for the host's next iteration."""

    def __init__(
        self, host: Host, peers: Peers, installer: SnapshotInstaller, events: Observers, bounds: NodeBounds
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._host = host
        self._peers = peers
        self._installer = installer
        self._events = events
        self._bounds: Final = bounds
        self._unread_bytes = 0  # size of the entries queued since the last step, while the disk was busy
        self._other_leads_until = 0.0  # updated only while the disk is busy

    def has_other_leader(self) -> bool:
        """Return whether another node has recently sent a leader's message while this node's disk was busy."""
        return self._loop.time() < self._other_leads_until

    def reset_backlog(self) -> None:
        """Record that the host has processed the queued messages."""
        self._unread_bytes = 0

    def on_message(self, node: int, message: Message) -> None:
        """Queue a validated peer message for the next host iteration. It is dropped if the backlog is too large."""
        if self._host.busy and message["type"] == "append_entries":
            trusted_s = _LEADER_SILENCE_TIMEOUTS * self._host.group.raft.response_timeout_s(node)
            self._other_leads_until = self._loop.time() + trusted_s
        if self._host.busy and not self._may_enqueue(message):
            return
        group = self._host.group
        self._host.enqueue(lambda now: self._receive(group, node, message, now))
        if self._events.wanted:
            self._events.emit(MessageReceived(node, message))

    def _may_enqueue(self, message: Message) -> bool:
        """Add ``message`` to the backlog size, and return whether the backlog is within its limit.

        The limit keeps a stalled disk from exhausting memory. Raft tolerates dropped messages.
        """
        if message["type"] == "append_entries":
            self._unread_bytes += size_of(message)
            return self._unread_bytes <= self._bounds.unread_bytes_max
        return True

    def after_messages(self, then: Callable[[], None]) -> None:
        """Call ``then`` once the currently queued messages have been processed."""
        self._host.enqueue(lambda now: then())

    def _receive(self, group: Group, node: int, message: Message, now: float) -> None:
        # In a replaced group, the sender's id came from cluster.yaml and may now belong to another node.
        if group is not self._host.group:
            return
        try:
            group.receive(node, message, now)
        except RemoteProtocolError as error:
            self._peers.close_inbound(node, str(error))

    def on_link(self, node: int, up: bool) -> None:
        """Queue a state change of the outbound connection to ``node``, in order with the messages."""
        group = self._host.group
        self._host.enqueue(lambda now: group.on_connected(node, now) if up else group.on_disconnected(node, now))
        if self._events.wanted:
            self._events.emit(LinkChanged(node, up))

    def on_round_trip(self, node: int, round_trip_s: float) -> None:
        """Pass a measured round-trip time to the engine."""
        group = self._host.group
        self._host.enqueue(lambda now: group.raft.record_round_trip(node, round_trip_s))

    def on_snapshot_request(self, node: int, step: str, params: list[Any], reply: Callable[[Any], None]) -> None:
        """Handle a snapshot transfer request from the leader. See ``SnapshotInstaller.receive``."""
        self._installer.receive(node, step, params, reply)
        if self._installer.is_due:
            self._host.wake()

    def on_refused(self, error: RaftcoordError) -> None:
        """Handle a failed dial: halt if the cluster was recovered without this node."""
        if isinstance(error, Superseded) and self._host.running:
            self._host.halt(error)

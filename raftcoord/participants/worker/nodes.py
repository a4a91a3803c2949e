"""A worker's links to the configured nodes, and to the members that they report."""

import asyncio
import logging
import math
from collections.abc import Collection
from contextlib import suppress
from typing import Any, Final

from raftcoord._internal.logs.sanitize import sanitize
from raftcoord.api.messages import voters
from raftcoord.api.messages.roster import NodeAddress, RosterCache
from raftcoord.api.operations import Operation
from raftcoord.config import Address
from raftcoord.errors import Overloaded, RaftcoordError
from raftcoord.participants.interface import WrongCluster
from raftcoord.participants.worker.agenda import Agenda, loop_time
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.links import LinkListener, WorkerLink
from raftcoord.rpc.connection import Connection
from raftcoord.rpc.local_secret import SecretFile, SecretRefused, build_secret_fields
from raftcoord.telemetry.counters import BranchTally
from raftcoord.tls.keyring import Keyring
from raftcoord.tls.principals import Role

_log = logging.getLogger("raftcoord.participants")

_DISCOVERY_DELAY_S: Final = 0.5
"""Seconds to wait before dialing discovered members, so that the configured addresses can be identified first."""


class NodeLinks:
    """Keeps one link to each node, and sends messages to those that are connected and admitted."""

    def __init__(
        self,
        instance: Instance,
        agenda: Agenda,
        tally: BranchTally,
        listener: LinkListener,
        addresses: Collection[Address | NodeAddress],
        keyring: Keyring | None,
        secret: SecretFile | None,
        *,
        allow_remote: bool,
    ) -> None:
        self._instance = instance
        self._agenda = agenda
        self._tally = tally
        self._listener = listener
        self._keyring = keyring
        self._secret = secret
        self.fatal_error: SecretRefused | None = None
        """The refusal that ends the worker, because a retry is useless."""
        self._hello: dict[str, Any] = {"name": instance.name, "instance": instance.id}
        self._hello[voters.PARALLEL_CALLS] = instance.participant._parallel_calls
        if instance.cluster_name:
            self._hello["cluster_name"] = instance.cluster_name
        if instance.participant._calls_service:
            self._hello[voters.CALLS_SERVICE] = "1"
        if instance.participant._reports_repeats:
            self._hello[voters.REPORTS_REPEATS] = "1"
        self._configured = [
            self._new_link(each if isinstance(each, NodeAddress) else NodeAddress(each.host, each.port))
            for each in addresses
        ]
        self._links = list(self._configured)
        self._members = RosterCache(allow_remote)
        self._learned: dict[NodeAddress, WorkerLink] = {}
        self._disconnected_at = -math.inf
        self.others = 0
        """The number of other instances, according to the nodes that reported it last."""

    def _new_link(self, endpoint: NodeAddress) -> WorkerLink:
        tls = None if self._keyring is None else self._keyring.dialer()
        return WorkerLink(endpoint, self._instance.label, self._build_hello, self._instance.env, self._listener, tls)

    def _build_hello(self) -> dict[str, Any]:
        return self._hello | (
            build_secret_fields(self._secret) if self._keyring is None else self._keyring.hello_fields
        )

    def on_dial_failure(self, error: RaftcoordError) -> None:
        if isinstance(error, SecretRefused) and not self._instance.is_one_of_several:
            self.fatal_error = error
            self._agenda.wake()

    def add_to_hello(self, **fields: str) -> None:
        self._hello |= fields

    def start(self) -> None:
        for link in self._links:
            link.start()
        self.schedule_unconnected_warning()

    async def stop(self) -> None:
        await asyncio.gather(*(link.stop() for link in self._links))

    def record_disconnect(self) -> None:
        self._disconnected_at = loop_time()

    def has_disconnect_within(self, seconds: float) -> bool:
        return loop_time() < self._disconnected_at + seconds

    def is_connected(self) -> bool:
        return any(link.conn for link in self._links)

    def list_connections(self) -> list[Connection]:
        return [conn for link in self._links if (conn := link.conn) is not None]

    def update_others(self) -> None:
        reported = [link.others for link in self._links if link.conn is not None and link.others is not None]
        self.others = max(reported, default=self.others)
        self._agenda.wake()  # a stop may wait for this

    def on_connections_changed(self) -> None:
        """Send the names of the connected nodes to each of them, so that they can leave retries to the leader."""
        self.update_others()
        names = [link.node for link in self._links if link.conn is not None]
        for link in self._links:
            if link.checks_voters:
                link.notify(voters.NODES, *names)

    def notify_all(self, method: str) -> None:
        for link in self._links:
            link.notify(method)

    def send_to_all[R: tuple[Any, ...]](self, operation: Operation[R, Any], request: R) -> None:
        """Send an informational request to every connected node, ignoring responses and failures."""
        for link in self._links:
            if link.conn is not None:
                with suppress(Overloaded):
                    link.conn.call(operation.methods[Role.PARTICIPANT], operation.encode(request), lambda *_: None)

    def refuse(self, link: WorkerLink, conn: Connection, error: Exception) -> None:
        if not link.refused:
            _log.error(
                "participant %s refused the connection to node %s at %s: %s",
                self._instance.label,
                sanitize(link.node),
                link.address,
                sanitize(error),
            )
        self._tally.record_failure("node refused")
        link.refuse(conn, str(error))
        are_all_refused = all(link.refused for link in self._links)
        if isinstance(error, WrongCluster) and are_all_refused and not self._instance.is_one_of_several:
            raise error

    def schedule_unconnected_warning(self) -> None:
        at = loop_time() + self._instance.bounds.disconnect_warning_s
        self._agenda.set_timer("unconnected", at, self._warn_if_unconnected)

    def _warn_if_unconnected(self) -> None:
        """Log a periodic warning while no node is connected, with the reason for each node."""
        if self.is_connected():
            return
        why = "; ".join(dict.fromkeys(f"{link.address}: {link.disconnect_reason}" for link in self._links))
        _log.warning(
            "participant %s is not connected to any node and cannot receive transactions: %s",
            self._instance.label,
            sanitize(why),
        )
        at = loop_time() + self._instance.bounds.disconnect_warning_repeat_s
        self._agenda.set_timer("unconnected", at, self._warn_if_unconnected)

    def on_roster(self, link: WorkerLink, roster: object) -> None:
        self._members.update(roster, link.address.host)
        is_settled = all(each.endpoint.node or each.disconnect_reason for each in self._configured)
        self._agenda.request_at("members", loop_time() + (0 if is_settled else _DISCOVERY_DELAY_S))

    async def update_members(self) -> None:
        """Open links to newly reported members, and close those to members that were removed.

        Each member gets only one link, because a node closes the older of two connections from one worker.
        """
        self._agenda.due.discard("members")
        wanted = self._members.list_unconfigured(link.endpoint for link in self._configured)
        for endpoint in [each for each in self._learned if each not in wanted]:
            await self._learned[endpoint].stop()
            self._links.remove(self._learned.pop(endpoint))
        for endpoint in wanted:
            if endpoint not in self._learned:
                self._learned[endpoint] = link = self._new_link(endpoint)
                self._links.append(link)
                link.start()

"""Stores what a node needs to found or join a cluster. identity.py has the rules, without I/O."""

import asyncio
import logging
from collections.abc import Callable
from typing import Any, Final

from raftcoord.consensus.group import Group
from raftcoord.consensus.host import DiskJob
from raftcoord.consensus.identity import Identities
from raftcoord.consensus.peers import Peers
from raftcoord.core.tables.members import ClusterMembers
from raftcoord.core.tables.table import TableChange
from raftcoord.errors import NO_LEDGER_ADVICE, ConfigError
from raftcoord.limits import NodeBounds
from raftcoord.storage.node_db import NodeDb, Write
from raftcoord.types import NodeName

log: Final = logging.getLogger("raftcoord.consensus")


class Founding:
    """Makes the node ``name`` a member, and checks its cluster.yaml against the stored membership.

    ``restart_group`` is called when the first membership is on disk, and returns the group that uses it.
    ``legacy_data_error`` is the result of ``find_legacy_data_conflict``.
    """

    def __init__(
        self,
        name: NodeName,
        db: NodeDb,
        identities: Identities,
        peers: Peers,
        restart_group: Callable[[], Group],
        legacy_data_error: str,
        bounds: NodeBounds,
    ) -> None:
        self._name = name
        self._db = db
        self._identities = identities
        self._peers = peers
        self._restart_group = restart_group
        self._legacy_data_error = legacy_data_error
        self._bounds: Final = bounds
        self._news = asyncio.Event()

    @property
    def is_held(self) -> bool:
        """Whether this node has no data, and takes part in a founding only after ``allow``."""
        return self._identities.is_held

    def allow(self) -> None:
        """Let this node take part in creating a new ledger. Does nothing if it has one."""
        if self.is_held:
            log.info("%s: received the request to create a ledger", self._name)
            self._identities.allow_founding()

    def check_start(self) -> None:
        """Raise ConfigError if old data conflicts with cluster.yaml. Otherwise log what this node waits for."""
        if self._legacy_data_error:
            raise ConfigError(self._legacy_data_error)
        if self.is_held:
            log.warning("%s: %s", self._name, NO_LEDGER_ADVICE)
        elif awaited := self._identities.waiting_for:
            log.info("%s: does not take part before it has connected to each of %s", self._name, ", ".join(awaited))

    async def check_config_matches_members(self) -> None:
        """Raise ConfigError if the nodes in cluster.yaml conflict with the stored membership.

        On a conflict, first wait up to ``ask_members_ms`` for a peer to report a newer membership, because it may have
        changed while this node was down.
        """
        end = asyncio.get_running_loop().time() + self._bounds.ask_members_ms / 1000
        while self._identities.config_conflict and self._peers.has_peers_to_dial:
            self._news.clear()
            try:
                async with asyncio.timeout_at(end):
                    await self._news.wait()
            except TimeoutError:
                break
        if self._identities.config_conflict:
            raise ConfigError(self._identities.config_conflict)
        if self._identities.is_config_outdated:
            log.info("%s: the members have changed, so cluster.yaml only supplies addresses", self._name)

    def on_identities_changed(self) -> None:
        """Let a waiting ``check_config_matches_members`` check again."""
        self._news.set()

    def next_disk_job(self) -> DiskJob | None:
        """Return the job that stores peer identities or the first membership, if one is due."""
        if identities := self._identities.unsaved:
            peers = {str(name): identity for name, identity in identities.items()}
            return self._make_write_job(Write(peers=peers), lambda: self._on_identities_stored(identities))
        if self._identities.members is not None:
            return None
        if invitation := self._identities.invitation:
            return self._make_write_job(Write(joined=invitation), self._on_joined)
        if founding := self._identities.founding_members:
            changes = {ClusterMembers.name: TableChange(fields={"members": founding})}
            return self._make_write_job(Write(changes=changes), self._on_founded)
        return None

    def _make_write_job(self, write: Write, then: Callable[[], None]) -> DiskJob:
        def done(_: Any, error: BaseException | None) -> None:
            if error is not None:
                raise error
            then()

        return DiskJob(lambda: self._db.write(write), done)

    def _on_identities_stored(self, identities: dict[NodeName, str]) -> None:
        self._identities.mark_saved(identities)
        for name, identity in identities.items():
            log.info("%s: node %s is now registered as %s", self._name, name, identity[:8])

    def _on_joined(self) -> None:
        group = self._restart_group()
        log.info("%s: is a member now, with the id %d, and gets the ledger", self._name, group.node)

    def _on_founded(self) -> None:
        self._restart_group().raft.delay_first_election()
        log.info("%s: has connected to every other node, and takes part", self._name)

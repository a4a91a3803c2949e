"""Registers a local node in its databases, and warns if it cannot share them safely with other local nodes.

Transactions that one database commits in one phase do not depend on the ledger, so any number of nodes can run them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.databases import drivers, local_ledgers
from raftcoord.databases.owners import Owner, claim
from raftcoord.databases.programs import ConnectionLost, SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.errors import RaftcoordError

log: Final = logging.getLogger("raftcoord.local")


class SharedDatabaseMonitor:
    """Detects whether other local nodes use the same databases as this program.

    ``cluster_id`` is a function that fetches the cluster's id from the node. Calling it may block.
    """

    def __init__(self, config: Config, resources: Sequence[ResourceConfig], cluster_id: Callable[[], str]) -> None:
        self._config = config
        self._resources = resources
        self._fetch_cluster_id = cluster_id
        self._cluster = ""
        self._is_private = all(node.client.loopback for node in config.nodes)
        self.needs_ledger = len(resources) > 1
        """Whether the program depends on the ledger.

        It does if it uses locks, several databases, or a database that always needs two-phase commit.
        """
        self._other: tuple[str, str, int] | None = None  # resource, cluster, and when it was found
        self._former = ""  # the warning about a new ledger, deferred until the program needs the ledger
        self._warned: set[bool] = set()  # each of the two warnings is logged once

    def check_databases(self, *, is_new: bool = False) -> None:
        """Register this node in each database, and warn if another local node uses the same database.

        The resolver also registers the node, but it may not do so until after the first transaction. Database errors
        are ignored here, because the resolver reports them.

        Set ``is_new`` if the ledger was just created.
        """
        for resource in self._resources:
            with suppress(RaftcoordError, ConnectionLost, SqlError), closing(drivers.connect(resource.url())) as opened:
                self._check_database(opened, resource, is_new)

    def on_lock_use(self) -> None:
        """Record that the program uses locks, and so depends on the ledger. This method does not block."""
        self.needs_ledger = True
        self._warn_of_other_node()
        if self._former:
            self._warn(self._former)

    def _check_database(self, session: DriverSession, resource: ResourceConfig, is_new: bool) -> None:
        owners = session.run(session.dialect.read_owners())
        if owners is None:
            return
        cluster = self._cluster = self._cluster or self._fetch_cluster_id()
        if (owner := Owner(cluster, resource.name)) not in owners:
            claim(session, owner, resource.elsewhere(self._config.resources))
        if not self._is_private:
            return
        if not session.dialect.commits_alone:
            self.needs_ledger = True
        if self.needs_ledger:
            local_ledgers.renew(session, cluster, wall_ms())
        if others := local_ledgers.list_recent_clusters(session, wall_ms()) - {cluster}:
            self._other = (resource.name, min(others), wall_ms())
            self._warn_of_other_node()
        elif is_new and (former := {each.cluster for each in owners} - {cluster}):
            self._former = (
                f"is new, but the database {resource.name!r} was used with another one (cluster {min(former)})"
            )
            self._warn(self._former)

    def _warn_of_other_node(self) -> None:
        if self._other is not None:
            name, cluster, at_ms = self._other
            if wall_ms() - at_ms < local_ledgers.RECENT_MS:
                self._warn(f"shares the database {name!r} with another local node (cluster {cluster})")

    def _warn(self, what: str) -> None:
        if self.needs_ledger and (kind := what == self._former) not in self._warned:
            self._warned.add(kind)
            where = self._config.data_dir
            log.warning(
                "the ledger in %s %s. %s. To fix it, %s",
                where,
                what,
                local_ledgers.SEPARATE_LEDGERS_RISK,
                local_ledgers.SEPARATE_LEDGERS_FIX,
            )

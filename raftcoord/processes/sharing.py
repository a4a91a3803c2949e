"""Registers a local node in its databases, and warns if it cannot share them safely with other local nodes.

Transactions that one database commits in one phase do not depend on the ledger, so any number of nodes can run them.
Two nodes would both grant the same lock, so only the programs of one node can use locks at a time.
"""

import logging
import os
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Final

from raftcoord._internal.backoff import backoff
from raftcoord._internal.env import monotonic, wall_ms
from raftcoord.config import Config
from raftcoord.databases import drivers, local_ledgers
from raftcoord.databases.local_ledgers import RENEW_MS
from raftcoord.databases.owners import Owner, claim
from raftcoord.databases.protocols import ConnectionLost, SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.errors import ConfigError, RaftcoordError

log: Final = logging.getLogger("raftcoord.local")

_DATABASE_WAIT_S: Final = 1.0
"""How long the first lock, and closing the client, wait for the databases. The caller itself may be blocking them."""
_RETRY_MS_MIN: Final = 1_000
_DATABASE_ERRORS: Final = (RaftcoordError, ConnectionLost, SqlError)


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
        self._registrations: dict[int, _LockRegistration] = {}  # keyed by process id, because a child needs its own

    def check_databases(self, *, is_new: bool = False) -> None:
        """Register this node in each database, and warn if another local node uses the same database.

        The resolver also registers the node, but it may not do so until after the first transaction. Database errors
        are ignored here, because the resolver reports them.

        Set ``is_new`` if the ledger was just created.
        """
        for resource in self._resources:
            with suppress(*_DATABASE_ERRORS), closing(drivers.connect(resource.url())) as opened:
                self._check_database(opened, resource, is_new)

    def on_lock_use(self) -> None:
        """Record that the program uses locks, and so depends on the ledger. This method does not block."""
        self.needs_ledger = True
        self._warn_of_other_node()
        if self._former:
            self._warn(self._former)

    def require_sole_lock_node(self) -> None:
        """Raise ConfigError if programs of another local node use locks and one of this program's databases.

        The first call waits briefly for the databases, as does each call after a refusal.
        """
        if not self._is_private or not self._resources:
            return
        registration = self._registrations.get(os.getpid()) or self._registrations.setdefault(
            os.getpid(), _LockRegistration(self._resources, self._get_cluster_id)
        )
        if conflict := registration.find_conflict():
            raise ConfigError(
                f"the node in {self._config.data_dir} refuses locks. It shares {conflict}, which could grant the same "
                f"locks. To fix it, {local_ledgers.SEPARATE_LEDGERS_FIX}. Unrelated programs need "
                f"separate databases. If the other programs were killed, retry in {local_ledgers.RECENT_MS // 60_000} "
                "minutes"
            )

    def close(self) -> None:
        """Allow the programs of other local nodes to use locks. This method waits briefly for the databases."""
        if registration := self._registrations.get(os.getpid()):
            registration.close()

    def _get_cluster_id(self) -> str:
        self._cluster = self._cluster or self._fetch_cluster_id()
        return self._cluster

    def _check_database(self, session: DriverSession, resource: ResourceConfig, is_new: bool) -> None:
        owners = session.run(session.dialect.read_owners())
        if owners is None:
            return
        cluster = self._get_cluster_id()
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


class _LockRegistration:
    """A thread that keeps a row in each database while this process uses locks.

    A database that is down, or has no marker table yet, does not stop the locks. The thread tries it again.
    """

    def __init__(self, resources: Sequence[ResourceConfig], get_cluster_id: Callable[[], str]) -> None:
        self._resources = resources
        self._get_cluster_id = get_cluster_id
        self._rows: dict[str, local_ledgers.LockUser] = {}  # keyed by resource name
        self._conflict = ""
        self._starting = threading.Lock()
        self._checked = threading.Event()
        self._wait_until = 0.0
        self._thread: threading.Thread | None = None
        self._is_closed = False
        self._wake = threading.Lock()  # released by ``close``; unlike an Event, a signal handler may release it
        self._wake.acquire()

    def find_conflict(self) -> str:
        """Register unless that is done, and return the shared database and the other node as text, or ""."""
        with self._starting:
            is_needed = self._thread is None or (self._conflict and self._checked.is_set())
            if is_needed and not self._is_closed:
                self._checked.clear()
                self._wait_until = monotonic() + _DATABASE_WAIT_S
                self._thread = threading.Thread(target=self._run, name="raftcoord lock registration", daemon=True)
                self._thread.start()
        self._checked.wait(max(0.0, self._wait_until - monotonic()))
        return self._conflict

    def close(self) -> None:
        self._is_closed = True
        with suppress(RuntimeError):  # it is closed already, or the garbage collector has called this in the thread
            self._wake.release()
            if self._thread is not None:
                self._thread.join(_DATABASE_WAIT_S)

    def _run(self) -> None:
        failures = 0
        while True:
            self._conflict, has_failed = self._register()  # a renewal finds one only after a freeze or an outage
            if self._conflict:
                break
            self._checked.set()
            pause_ms = backoff(failures, _RETRY_MS_MIN, RENEW_MS) if has_failed else RENEW_MS
            failures = failures + 1 if has_failed else 0
            if self._wake.acquire(timeout=pause_ms / 1000):
                break
        for resource in self._resources:
            if user := self._rows.pop(resource.name, None):
                with suppress(*_DATABASE_ERRORS), closing(drivers.connect(resource.url())) as session:
                    local_ledgers.remove_lock_user(session, user)
        self._checked.set()

    def _register(self) -> tuple[str, bool]:
        """Write a new row to each database. Returns the conflict or "", and whether a database has failed."""
        has_failed = False
        for resource in self._resources:
            try:
                with closing(drivers.connect(resource.url())) as session:
                    former = self._rows.get(resource.name)
                    user = local_ledgers.LockUser(self._get_cluster_id(), secrets.token_hex(8))
                    if other := local_ledgers.register_lock_user(session, user, wall_ms()):
                        return f"the database {resource.name!r} with another local node (cluster {other})", False
                    self._rows[resource.name] = user
                    if former is not None:
                        local_ledgers.remove_lock_user(session, former)
            except _DATABASE_ERRORS:
                has_failed = True
        return "", has_failed

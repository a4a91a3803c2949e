"""Registers a local node in its databases, and refuses work that needs the ledger of another node.

Any number of nodes can run transactions in one database, as its guests (see databases/owners.py).
Two nodes would both grant the same lock, so only the programs of one node can use locks at a time.
"""

import math
import os
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import cache
from typing import Final

from raftcoord._internal.backoff import backoff
from raftcoord._internal.env import monotonic, wall_ms
from raftcoord.config import Config
from raftcoord.databases import drivers, local_ledgers, owners
from raftcoord.databases.local_ledgers import RENEW_MS
from raftcoord.databases.owners import Owner
from raftcoord.databases.protocols import ConnectionLost, SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable

_DATABASE_WAIT_S: Final = 1.0
"""How long the first lock, and closing the client, wait for the databases. The caller itself may be blocking them."""
_RETRY_MS_MIN: Final = 1_000
_DATABASE_ERRORS: Final = (RaftcoordError, ConnectionLost, SqlError)


class SharedDatabaseMonitor:
    """Detects whether other ledgers have used the same databases as this program.

    ``cluster_id`` is a function that fetches the cluster's id from the node. Calling it may block.
    """

    def __init__(self, config: Config, resources: Sequence[ResourceConfig], cluster_id: Callable[[], str]) -> None:
        self._config = config
        self.resources: Final = resources
        self.get_cluster_id: Final = cache(cluster_id)
        self._is_private = all(node.client.loopback for node in config.nodes)
        self._failures = 0
        self.retry_at = math.inf
        """When to repeat ``check_databases`` (monotonic seconds), because only that method can register a guest."""
        self._registrations: dict[int, _LockRegistration] = {}  # keyed by process id, because a child needs its own

    def check_databases(self) -> None:
        """Register this node in each database. Raise ConfigError if it may have replaced a ledger that is needed.

        The resolver also registers the node in a new database, but it may not do so until after the first transaction.
        Database errors are ignored here, because the resolver reports them.
        """
        self.retry_at = math.inf
        for resource in self.resources:
            try:
                with closing(drivers.connect(resource.url())) as session:
                    refusal = self.register(session, resource, needs_ledger=len(self.resources) > 1)
            except _DATABASE_ERRORS as error:
                if len(self.resources) == 1 and isinstance(error, ConnectionLost | Unavailable):
                    self.retry_at = monotonic() + backoff(self._failures, 0.25, 10.0)
                    self._failures += 1
                continue
            if refusal:
                raise ConfigError(refusal)

    def require_sole_lock_node(self) -> None:
        """Raise ConfigError if another ledger could grant the same locks, or has issued the earlier fencing tokens.

        The first call waits briefly for the databases, as does each call after a refusal.
        """
        if not self._is_private or not self.resources:
            return
        pid = os.getpid()
        registration = self._registrations.get(pid) or self._registrations.setdefault(pid, _LockRegistration(self))
        if conflict := registration.find_conflict():
            raise ConfigError(f"the node in {self._config.data_dir} refuses locks: {conflict}")

    def close(self) -> None:
        """Allow the programs of other local nodes to use locks. This method waits briefly for the databases."""
        if registration := self._registrations.get(os.getpid()):
            registration.close()

    def register(self, session: DriverSession, resource: ResourceConfig, *, needs_ledger: bool) -> str:
        """Add this node's owner row to a database, as a guest if it has other owners. Return a refusal, or ""."""
        found = session.run(session.dialect.read_owners())
        if found is None:
            return ""
        owner = Owner(self.get_cluster_id(), resource.name)
        assert self._config.path is not None
        directory = self._config.path.parent
        needs_ledger = needs_ledger or not session.dialect.commits_alone
        if owners.is_foreign(found, owner):
            if needs_ledger or owners.has_joined_service(session):
                return owners.describe_other_ledger(resource.name, found, directory)
            session.run(session.dialect.add_owner(owner.guest_flag))
        if owner not in found:
            owners.claim(session, owner, resource.elsewhere(self._config.resources), may_share=True)
        return owners.find_guest_refusal(session, owner, directory) if needs_ledger else ""


class _LockRegistration:
    """A thread that keeps a row in each database while this process uses locks.

    A database that is down, or has no marker table yet, does not stop the locks. The thread tries it again.
    """

    def __init__(self, monitor: SharedDatabaseMonitor) -> None:
        self._monitor = monitor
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
        """Register unless that is done, and return the reason to refuse locks, or ""."""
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
        for resource in self._monitor.resources:
            if user := self._rows.pop(resource.name, None):
                with suppress(*_DATABASE_ERRORS), closing(drivers.connect(resource.url())) as session:
                    owners.delete_row(session, str(user))
        self._checked.set()

    def _register(self) -> tuple[str, bool]:
        """Write a new row to each database. Returns the conflict or "", and whether a database has failed."""
        has_failed = False
        for resource in self._monitor.resources:
            try:
                with closing(drivers.connect(resource.url())) as session:
                    former = self._rows.get(resource.name)
                    if former is None and (refusal := self._monitor.register(session, resource, needs_ledger=True)):
                        return refusal, False
                    user = local_ledgers.LockUser(self._monitor.get_cluster_id(), secrets.token_hex(8))
                    if other := local_ledgers.register_lock_user(session, user, wall_ms()):
                        return _describe_other_node(resource.name, other), False
                    self._rows[resource.name] = user
                    if former is not None:
                        owners.delete_row(session, str(former))
            except _DATABASE_ERRORS:
                has_failed = True
        return "", has_failed


def _describe_other_node(name: str, cluster: str) -> str:
    return (
        f"it shares the database {name!r} with another local node (cluster {cluster}), which could grant the same "
        "locks. Connect all programs to one cluster with RAFTCOORD_URL; on a single server, give them one data "
        "directory. Unrelated programs need separate databases. If the other programs were killed, retry in "
        f"{local_ledgers.RECENT_MS // 60_000} minutes"
    )

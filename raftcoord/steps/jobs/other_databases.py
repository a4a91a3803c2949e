"""Checks that a task's transaction has committed in its other databases, so that the task finds all of its rows.

The task's row proves the decision. A branch that is no longer prepared is therefore committed. If a database is on
the home's PostgreSQL server, the home's connection can list its branches too. A worker without a usable URL for a
database asks the ledger instead, which is slower, because the acknowledgements arrive there later.
"""

import os
import threading
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.databases import drivers
from raftcoord.databases.protocols import ConnectionLost, PreparedBranchInfo, SqlError, to_text
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.errors import ConfigError
from raftcoord.steps.home.jobs import format_error
from raftcoord.steps.home.pool import SessionPool
from raftcoord.steps.home.states import ALL_BRANCHES, Job
from raftcoord.steps.home.store import Store

_RETRY_DELAY_MS_MIN: Final = 50


class SiblingDatabases:
    """Thread-safe, lazily opened connections to a transaction's other databases."""

    def __init__(self, resources: Sequence[ResourceConfig]) -> None:
        self._resources = {str(each.name): each for each in resources}
        self._pools: dict[str, SessionPool] = {}
        self._outages: dict[str, tuple[float, str]] = {}
        """Maps each failed resource to (retry time, error). This saves each task from waiting for a timeout."""
        self._prepared: dict[str, tuple[float, set[str]]] = {}
        """Each resource's last query time and prepared txids."""
        self._servers: dict[str, tuple[float, str]] = {}
        """Maps each resource to (next check time, server id). The id is "" unless it matches the home's server."""
        self._locks: dict[tuple[int, str], threading.Lock] = {}
        """Locks keyed by (pid, resource). Queries are serialized so that one connection is enough."""

    def have_committed(self, store: Store, task: Job, read_at: float) -> bool:
        """Return whether the transaction that scheduled ``task`` has committed in all its other databases.

        The task must be leased. If the result is False, the lease is released and the task is postponed. Once the task
        is overdue, the reason for the delay is stored in ``last_error``. ``read_at`` is a monotonic timestamp, taken
        after the task's row was read.
        """
        if not (reason := self._get_wait_reason(store, task, read_at)):
            return True
        now_ms = store.now_ms()
        due_ms = now_ms + min(max((now_ms - task.at_ms) // 4, _RETRY_DELAY_MS_MIN), limits.JOB_LEASE_MS)
        listed = format_error(reason) if now_ms - task.at_ms >= limits.OVERDUE_MS else task.last_error
        store.tasks.end_leases([task], due_ms=due_ms, last_error=listed)
        return False

    def _get_wait_reason(self, store: Store, task: Job, read_at: float) -> str:
        if task.branches == ALL_BRANCHES:
            return store.ledger.get_wait_reason(task.txid)
        for name in (task.branches or "").split():
            with self._locks.setdefault((os.getpid(), name), threading.Lock()):
                if reason := self._check_resource(store, name, task, read_at):
                    return reason
        return ""

    def _check_resource(self, store: Store, name: str, task: Job, read_at: float) -> str:
        again_at, error = self._outages.get(name, (0.0, ""))
        try:
            if monotonic() < again_at:
                return error
            if self._is_prepared(store, name, task.txid, read_at):
                return f"waits until its transaction is committed in {name}; check that the resolver runs"
        except ConfigError as mistake:
            reason = store.ledger.get_wait_reason(task.txid, name)
            return reason and f"{reason}; this worker cannot query {name} itself: {mistake}"
        except (SqlError, ConnectionLost) as failure:
            error = f"cannot check the commit in {name}: {self._resources[name].scrub(str(failure))}"
            self._outages[name] = monotonic() + limits.CLAIM_WAIT_MS / 1000, error
            return error
        return ""

    def _is_prepared(self, store: Store, name: str, txid: str, read_at: float) -> bool:
        asked_at, txids = self._prepared.get(name, (read_at, set()))
        if asked_at > read_at and txid not in txids:  # one query serves a batch of tasks
            return False
        asked_at = monotonic()
        if name not in self._pools:
            if (resource := self._resources.get(name)) is None:
                raise ConfigError("it has no URL for that resource")
            pool = SessionPool(partial(_connect, resource.url()), is_file=resource.database().server is None, kept=0)
            self._pools.setdefault(name, pool)
        if (prepared := self._list_through_home(store, name)) is None:
            if self._pools[name].run(lambda session: session.run(session.dialect.is_server_read_only())):
                self._pools[name].reconnect()  # its address may lead to a new primary
            prepared = self._pools[name].run(_list_prepared)
        txids = {str(each.gid.txid) for each in prepared}
        self._prepared[name] = asked_at, txids
        return txid in txids

    def _list_through_home(self, store: Store, name: str) -> list[PreparedBranchInfo] | None:
        """List prepared branches over the home connection, or return None if the resource is on another server.

        Servers are compared by identity, because a pooler can hide several behind one address.
        """
        again_at, server = self._servers.get(name, (0.0, ""))
        if monotonic() >= again_at:
            if (server := self._pools[name].run(_get_server_id)) and server == store.run(_get_server_id):
                self._pools[name].close_idle()
            else:
                server = ""
            self._servers[name] = monotonic() + limits.HOME_REFRESH_MS / 1000, server
        return (
            store.run(lambda session: _list_prepared(session) if _get_server_id(session) == server else None)
            if server
            else None
        )

    def close(self) -> None:
        for pool in list(self._pools.values()):
            pool.close_idle()


def _connect(url: str) -> DriverSession:
    session = drivers.connect(url)
    session.expire_when_idle()
    return session


def _list_prepared(session: DriverSession) -> list[PreparedBranchInfo]:
    return session.run(session.dialect.list_prepared(None))


def _get_server_id(session: DriverSession) -> str:
    sql = session.database.statements.steps.server_identity
    return sql and to_text(execute(session, sql, reads=True).rows[0][0])

"""Checks that a task's transaction has committed in its other databases, so that the task finds all of its rows.

The task's row proves the decision. A branch that is no longer prepared is therefore committed.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcoord import limits
from raftcoord._internal.env import monotonic
from raftcoord.databases import drivers
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.steps import ConnectionLost, SqlError
from raftcoord.errors import ConfigError
from raftcoord.steps.jobs import Job
from raftcoord.steps.pool import SessionPool

_log: Final = logging.getLogger("raftcoord.steps")


class Siblings:
    """Connections to ``resources``, for any thread. Each is opened at its first use."""

    def __init__(self, resources: Sequence[ResourceConfig]) -> None:
        self._resources = {str(each.name): each for each in resources}
        self._pools: dict[str, SessionPool] = {}
        self._unchecked: set[str] = set()
        self._outages: dict[str, tuple[float, str]] = {}
        """By resource: when to ask it again, and its error. Otherwise each task would wait for the same timeout."""

    def why_not_yet(self, task: Job) -> str:
        """Why the task must wait, or ""."""
        for name in (task.branches or "").split():
            again_at, error = self._outages.get(name, (0.0, ""))
            try:
                if monotonic() < again_at:
                    return error
                if name not in self._unchecked and self._is_prepared(name, task.txid):
                    return f"waits until its transaction is committed in {name}; check that the resolver runs"
            except ConfigError as mistake:
                self._unchecked.add(name)
                _log.warning(
                    "after a crash, a task may run before its transaction is committed in %s: %s", name, mistake
                )
            except (SqlError, ConnectionLost) as failure:
                error = f"cannot check the commit in {name}: {self._resources[name].scrub(str(failure))}"
                self._outages[name] = monotonic() + limits.CLAIM_WAIT_MS / 1000, error
                return error
        return ""

    def _is_prepared(self, name: str, txid: str) -> bool:
        if name not in self._pools:
            if (resource := self._resources.get(name)) is None:
                raise ConfigError("this worker has no URL for that resource; add it to `resources`")
            pool = SessionPool(partial(drivers.connect, resource.url()), is_file=resource.database().server is None)
            self._pools.setdefault(name, pool)
        if self._pools[name].run(lambda session: session.run(session.dialect.refuses_writes())):
            self._pools[name].reconnect()  # its address may lead to a new primary
        prepared = self._pools[name].run(lambda session: session.run(session.dialect.list_prepared(None)))
        return any(str(each.gid.txid) == txid for each in prepared)

    def close(self) -> None:
        for pool in list(self._pools.values()):
            pool.close_idle()

"""Chooses the home database of a client, which stores its keys, steps and tasks."""

import logging
import os
import threading
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from typing import Final

from raftcoord import limits
from raftcoord._internal import no_nodes
from raftcoord._internal.env import monotonic
from raftcoord._internal.logs.log_once import warn_once
from raftcoord.databases.owners import format_init_command
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.errors import ConfigError, LocalProtocolError, RaftcoordError, Unavailable, did_you_mean
from raftcoord.steps.functions.decorators import STEPS, TASKS
from raftcoord.steps.home import setup
from raftcoord.steps.home.ledger import Ledger
from raftcoord.steps.home.migration import NotMigrated
from raftcoord.steps.home.store import Store

_log: Final = logging.getLogger("raftcoord.steps")


class Home:
    """Selects the home database among ``resources``, and connects to it on first use.

    The home database stores the tables for keys, steps and tasks. If ``name`` is not given, the home is the resource
    that already has these tables, so reordering the resources does not change the home. If no resource has the tables,
    the first resource is used.

    ``own`` lists the resources that were passed to ``Client.local``. Other applications have added the rest. So if
    several resources have the tables, the one in ``own`` is preferred, and only one in ``own`` prevents a new home. See
    ``Client.from_env`` for the other options.

    If ``has_nodes`` is false, ConfigError is raised unless there is one database, which can commit by itself.
    """

    def __init__(
        self,
        resources: Sequence[ResourceConfig],
        name: str | None = None,
        *,
        undo_after: float = limits.UNDO_AFTER_S_DEFAULT,
        key_ttl: float = limits.REQUEST_KEY_S_DEFAULT,
        own: Collection[str] = (),
        has_nodes: bool = True,
    ) -> None:
        self.resources = resources
        self._has_nodes = has_nodes
        names = [str(each.name) for each in resources]
        if not has_nodes:
            self.check_resources()
            no_nodes.require_one_database(
                names, lambda: resources[0].database().dialect.commits_alone, label=f"resource {names[0]!r}"
            )
        if name is not None and name not in names:
            raise ConfigError(
                f"the home database {name!r} is not one of the resources "
                f"({', '.join(names) or 'there are none'}){did_you_mean(str(name), names)}"
            )
        self._name = name
        self.own_resources: Sequence[ResourceConfig] = [each for each in resources if each.name in own] or resources
        self.undo_after_ms = _to_milliseconds("undo_after", undo_after)
        self._kept_ms = _to_milliseconds("key_ttl", key_ttl)
        self.ledger = Ledger(is_awaited=len(resources) > 1, has_nodes=has_nodes)
        self.opened: Store | None = None
        """The result of ``open``, once it has succeeded."""
        self._locks: dict[int, threading.Lock] = {}
        self._has_tried = False
        self.is_eager = False
        """Whether to create the tables even if the application defines no step or task."""

    @property
    def _open_lock(self) -> threading.Lock:
        """The lock that this process holds while it opens the store.

        Each process has its own lock. Otherwise, a child that is forked while a worker is connecting would inherit a
        lock that is never released.
        """
        return self._locks.setdefault(os.getpid(), threading.Lock())

    def check_resources(self) -> None:
        """Raise ConfigError if there is no database that could be the home."""
        if not self.resources:
            raise ConfigError(
                "keys, steps and tasks are stored in a database, but no database is configured. List one under "
                "`resources` in cluster.yaml, or pass resources={'orders': URL} when you create the client. For the "
                "commands and Client.from_env(), you can also set RAFTCOORD_RESOURCES=orders=URL"
            )

    def open(self) -> Store:
        """Return the store, after creating or migrating its tables. Raises ConfigError or Unavailable.

        A failure is not cached, so the next call succeeds once its cause is gone.
        """
        if self.opened is None:
            until = monotonic() + limits.MIGRATION_RETRY_MS / 1000  # includes the wait for other threads
            with self._open_lock:
                if self.opened is None:
                    resource = self.choose_resource()
                    with setup.open_session(resource) as session:
                        with suppress(SqlError):  # a shared server may hide its prepared transactions
                            if not self._has_nodes and (found := setup.describe_stranded_branches(session, resource)):
                                _log.warning("%s. %s", found, setup.STRANDED_ADVICE)
                        if self._name is not None and setup.find_tables(session) is None:
                            check_new_home(resource, self.own_resources)
                        prefix = setup.create_tables(session, resource)
                    self.opened = Store(resource, prefix, self._kept_ms, self.ledger, migrate_until=until)
        return self.opened

    @property
    def wants_tables(self) -> bool:
        """Whether the tables may be missing, and the program is likely to need them."""
        return (
            self.opened is None and not self._has_tried and bool(self.resources and (self.is_eager or STEPS or TASKS))
        )

    @property
    def has_steps(self) -> bool:
        """Whether the application has defined a step and has a database to store it in."""
        return bool(self.resources and STEPS)

    def is_named(self, name: str) -> bool:
        """Return whether the resource ``name`` is known to be the home."""
        if self.opened is not None:
            return self.opened.resource.name == name
        return self._name == name or [each.name for each in self.resources] == [name]

    def open_early(self) -> None:
        """Try to open the store, and ignore errors.

        The store may never be needed, or its SQLite file may not exist yet.
        """
        with suppress(RaftcoordError):
            self.open_in_background()

    def open_in_background(self) -> Store:
        """Like ``open``, but also log the SQL of a refused migration once, because the error reaches no user."""
        try:
            return self.open()
        except NotMigrated as error:
            warn_once(_log, str(error))
            raise

    def try_open(self) -> None:
        """Try to open the store, but only on the first call.

        Errors are ignored. The first key, step or task tries again, and raises the error if it persists.
        """
        if not self._has_tried:
            self.open_early()
            self._has_tried = True

    def close(self) -> None:
        if self.opened is not None:
            self.opened.close()

    def choose_resource(self) -> ResourceConfig:
        """Return the home's resource, without writing to any database. Raises ConfigError or Unavailable."""
        self.check_resources()
        if self._name is not None or len(self.resources) == 1:
            return next(each for each in self.resources if self._name in (None, each.name))
        found, errors = find_homes(self.resources)
        if len(found) > 1:
            if len(own := found.keys() & self.own_resources) == 1 and errors.keys().isdisjoint(self.own_resources):
                return own.pop()
            raise ConfigError(
                f"several resources have tables for keys, steps and tasks: {', '.join(each.name for each in found)}. "
                "Pass home=NAME when you create the client"
            )
        if errors and not found:
            error = next(iter(errors.values()))
            raise type(error)(f"cannot determine which resource is the home; to choose one, pass home=NAME. {error}")
        return next(iter(found), self.resources[0])


def check_new_home(home: ResourceConfig, resources: Iterable[ResourceConfig]) -> None:
    """Raise ConfigError or Unavailable unless ``home``, which lacks the tables, is the first home in ``resources``."""
    found, errors = find_homes([each for each in resources if each.name != home.name])
    command = format_init_command(home.directory, home.name, "--home")
    for other in found:
        raise ConfigError(
            f"the keys, steps and tasks are in {other.name!r}, so a repeated request would run again in the new home "
            f"database {home.name!r}. Nothing was changed. Keep {other.name!r} as the home, or restore the tables of "
            f"{home.name!r} if it has lost them. If another application owns those rows, or you no longer need them, "
            f"run: {command}"
        )
    for other, error in errors.items():
        raise type(error)(
            f"{home.name!r} cannot become the home database, because {other.name!r} may have the keys, steps and "
            f"tasks: {error}. If it has none of this application, run: {command}"
        )


def find_homes(
    resources: Sequence[ResourceConfig],
) -> tuple[dict[ResourceConfig, str], dict[ResourceConfig, ConfigError | Unavailable]]:
    """Find the resources that contain raftcoord's key, step and task tables.

    Return two dicts, keyed by resource. The first holds the table prefixes. The second holds the errors from resources
    that could not be queried.
    """
    found: dict[ResourceConfig, str] = {}
    errors: dict[ResourceConfig, ConfigError | Unavailable] = {}
    places = set()
    for resource in resources:
        try:
            file = resource.database().place.file_path(resource.url())
            if resource.location() in places or (file is not None and not file.exists()):
                continue
            places.add(resource.location())  # two resources can be the same database
            with setup.open_session(resource) as session:
                if (prefix := setup.find_tables(session)) is not None:
                    found[resource] = prefix
        except (ConfigError, Unavailable) as error:
            errors[resource] = error
    return found, errors


def _to_milliseconds(option: str, seconds: float) -> int:
    if type(seconds) not in (int, float) or not 0 < seconds <= limits.REQUEST_KEY_S_MAX:
        raise LocalProtocolError(f"{option} must be a positive number of seconds, up to 100 years, got {seconds!r:.60}")
    return max(1, round(seconds * 1000))

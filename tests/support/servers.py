"""One server of each kind for all workers of a test run.

The first worker that needs a server starts it. Each worker that uses the server holds a shared lock on a file. The
worker that started it waits for the exclusive lock, and then stops it.

A killed run leaves no server running: the system releases the locks of a killed process, and Linux kills a server when
the process that started it ends.
"""

import fcntl
import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Any, Final

import pytest

from raftcoord.databases import registry
from raftcoord.tools.database_servers import DatabaseServer

SETTINGS: Final = {"max_connections": "300"}
"""For all workers together."""
OWN_SETTINGS: Final = {"postgresql": {"autovacuum": "off"}}
"""Autovacuum starts a process for each database every minute, and the tests create hundreds of databases."""


@contextmanager
def initialized_once(directory: Path) -> Iterator[None]:
    """Let every DatabaseServer copy its first data from ``directory``. Only the first server of each kind makes them.

    initdb takes 0.9 s of a processor, mariadb-install-db takes 0.4 s, and a copy takes 0.05 s.
    """
    run = DatabaseServer._run

    def run_or_copy(server: DatabaseServer, *command: str) -> str:
        if Path(command[0]).name not in ("initdb", "mariadb-install-db", "mysqld"):
            return run(server, *command)
        first, data = directory / f"{server.database.name}.data", server.directory / "data"
        with first.with_suffix(".copying").open("w") as copying:
            fcntl.flock(copying, fcntl.LOCK_EX)
            if not first.exists():
                run(server, *command)
                subprocess.run(["cp", "-a", data, first.with_suffix(".new")], check=True)
                first.with_suffix(".new").rename(first)
                return ""
        subprocess.run(["cp", "-a", first, data], check=True)
        return ""

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DatabaseServer, "_run", run_or_copy)
        yield


class StartedElsewhere(DatabaseServer):
    """A server that another worker has started and will stop."""

    def __init__(self, name: str, port: int, directory: str) -> None:
        self.database = registry.get_database(name)
        assert self.database.server is not None
        self.port, self.directory, self._process = port, Path(directory), None
        self.recipe = self.database.server.recipe(self.directory, port, {})


class SharedServers:
    """The servers that a worker uses. ``directory``: the same for all workers of a run."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._used: dict[str, tuple[DatabaseServer, IO[Any]]] = {}

    def use(self, kind: str) -> DatabaseServer:
        """Return the server of that kind, started if it does not run yet. Raises ServerNotInstalled."""
        path = self._directory / kind
        with ExitStack() as failing, path.with_suffix(".starting").open("w") as starting:
            fcntl.flock(starting, fcntl.LOCK_EX)
            users = failing.enter_context(path.with_suffix(".users").open("w"))
            fcntl.flock(users, fcntl.LOCK_SH)  # waits while another worker stops the server
            server: DatabaseServer
            if path.exists():
                server = StartedElsewhere(kind, **json.loads(path.read_text()))
            else:
                server = DatabaseServer(kind, settings=SETTINGS | OWN_SETTINGS.get(kind, {}))
                failing.callback(server.stop)
                server.start()
                path.write_text(json.dumps({"port": server.port, "directory": str(server.directory)}))
            failing.pop_all()
        self._used[kind] = server, users
        return server

    def release(self) -> None:
        """Stop using the servers. Those that this worker started it stops, as soon as no other worker uses them."""
        for server, users in self._used.values():
            if isinstance(server, StartedElsewhere):  # before this worker waits: the others may be waiting for it
                users.close()
        for kind, (server, users) in self._used.items():
            if not users.closed:
                fcntl.flock(users, fcntl.LOCK_EX)
                (self._directory / kind).unlink()
                server.stop()
                users.close()
        self._used.clear()

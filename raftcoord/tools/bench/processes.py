"""The database servers and subprocesses that benchmarks start."""

import json
import os
import select
import sqlite3
import subprocess
import tempfile
import threading
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, Final
from urllib.parse import quote

from raftcoord.databases import registry
from raftcoord.databases.database import ServerNotInstalled
from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.tools.bench.measurement import check_interrupt
from raftcoord.tools.database_servers import DatabaseServer

_POLL_S: Final = 0.1


def start_server(stack: ExitStack, kind: str, advice: str = "", **settings: str) -> DatabaseServer:
    """Start a durable server, which ``stack`` stops. If it is not installed, raise ConfigError with ``advice``."""
    try:
        server = DatabaseServer(kind, durable=True, settings=settings)
    except ServerNotInstalled as error:
        raise ConfigError(f"{error}{advice}") from None
    stack.callback(server.stop)
    server.start()
    return server


def create_databases(stack: ExitStack, kind: str, names: Sequence[str]) -> tuple[list[str], list[int | None]]:
    """Create empty databases, which ``stack`` removes. Return their URLs, and their server's PID if they have one."""
    if registry.get_database(kind).server is None:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftcoord-bench-"))
        for name in names:
            with closing(sqlite3.connect(f"{directory}/{name}.db")) as file:
                file.execute("PRAGMA journal_mode = WAL")
        return [f"{kind}:///{quote(directory)}/{name}.db" for name in names], []
    server = start_server(stack, kind, "; or choose another database with --database", max_connections="400")
    return [server.create_database(name) for name in names], [server.pid]


def check_round_trip(kinds: Sequence[str], delay_ms: float) -> None:
    """Raise ConfigError if a delay is requested for a database without a server."""
    for database in map(registry.get_database, kinds):
        if delay_ms and database.server is None:
            raise ConfigError(f"--round-trip needs a database server, and {database.title} has none; omit the option")


def spread_threads(threads: int, processes: int) -> list[int]:
    """Return the number of threads in each process. If ``processes`` is 0, there is at most one process per core."""
    processes = min(threads, processes or os.cpu_count() or 1)
    return [threads // processes + (number < threads % processes) for number in range(processes)]


class BenchProcess:
    """A subprocess that responds to each line of JSON with another. ``what`` names its work in error messages."""

    def __init__(self, what: str, command: Sequence[str], stop: threading.Event) -> None:
        self._what = what
        self._stop = stop
        self._log = tempfile.TemporaryFile()  # noqa: SIM115
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=self._log, start_new_session=True)
        self.pid = self._process.pid

    def close(self) -> None:
        """Kill the process, and wait until it has exited."""
        with self._log, self._process:
            self._process.kill()

    def send(self, *call: object) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):  # reading the response reports why the process exited
            os.write(self._process.stdin.fileno(), json.dumps(call).encode() + b"\n")

    def receive(self) -> Any:
        """Read the next response. Raises RaftcoordError if the process failed or the benchmark was interrupted."""
        assert self._process.stdout is not None
        while not select.select([self._process.stdout], [], [], _POLL_S)[0]:
            check_interrupt(self._stop)
        check_interrupt(self._stop)
        if line := self._process.stdout.readline():
            return json.loads(line)
        self._log.seek(0)
        reason = self._log.read().decode(errors="replace").strip().rpartition("\n")[2]
        raise RaftcoordError(f"{self._what} failed: {reason or 'its process was killed'}")

    def call(self, *call: object) -> Any:
        self.send(*call)
        return self.receive()

"""Real database servers for drills, demos, benchmarks and tests, each with its own directory and port.

Creating a server that is not installed raises ``ServerNotInstalled`` with installation instructions.
``find_missing_servers()`` lists the servers that are not installed.
"""

import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from raftcoord.databases import drivers, registry
from raftcoord.databases.database import ServerNotInstalled
from raftcoord.databases.protocols import Statement
from raftcoord.processes.local_process import inspect_process, wait_until
from raftcoord.processes.ports import find_free_ports

START_TIMEOUT_S = 40.0
PR_SET_PDEATHSIG = 1
SHM_FREE_BYTES_MIN = 8 << 30
"""Free space in /dev/shm required to store databases there. It allows for three servers plus other programs."""


def find_missing_servers(*, variants: bool = False) -> dict[str, str]:
    """Return an error message for each database server that is not installed, keyed by its display name.

    MySQL is checked only if ``variants`` is set.
    """
    found = {}
    for database in (*registry.DATABASES, *(registry.VARIANTS if variants else ())):
        if database.server is not None:
            try:
                database.server.find()
            except ServerNotInstalled as error:
                found[database.title] = str(error)
    return found


def _fast_temp_directory() -> str:
    """Return /dev/shm if it has enough free space, and /tmp otherwise.

    /dev/shm is preferred because it is in memory. Deleting hundreds of databases from a disk takes a minute.
    """
    memory = Path("/dev/shm")
    roomy = memory.is_dir() and shutil.disk_usage(memory).free >= SHM_FREE_BYTES_MIN
    return str(memory) if roomy else "/tmp"


_LIBC = ctypes.CDLL(None)
"""The C library. It is loaded at import, because a threaded process must not load anything between fork and exec."""


def _die_with_parent() -> None:
    """Have Linux kill the calling process when the parent thread that started it exits."""
    with contextlib.suppress(OSError, AttributeError):
        _LIBC.prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def list_child_pids(parent: int) -> list[int]:
    """Return the PIDs of a process's children, including zombies."""
    if not Path("/proc/self/stat").exists():
        listed = subprocess.run(["ps", "-axo", "pid=,ppid="], capture_output=True, text=True, check=False).stdout
        pairs = [line.split() for line in listed.splitlines()]
        return [int(pid) for pid, its_parent in pairs if int(its_parent) == parent]
    found = []
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # the process has just exited
            if int(stat.read_text(errors="replace").rpartition(")")[2].split()[1]) == parent:
                found.append(int(stat.parent.name))
    return found


class DatabaseServer:
    """A temporary database server of kind ``name``. Raises ServerNotInstalled.

    ``durable`` keeps its files on a disk, which is slower. Otherwise they are in memory if there is room. The server
    syncs its commits either way, so it passes the check of durability. ``settings`` holds server options, such as
    max_connections.
    """

    def __init__(self, name: str, *, durable: bool = False, settings: Mapping[str, str] | None = None) -> None:
        self.database = registry.get_database(name)
        kind = self.database.server
        assert kind is not None, f"{name} has no server"
        kind.find()
        (self.port,) = find_free_ports(1)
        self.directory = Path(
            tempfile.mkdtemp(prefix="raftcoord-db-", dir="/tmp" if durable else _fast_temp_directory())
        )
        self._process: subprocess.Popen[bytes] | None = None
        try:
            self.recipe = kind.recipe(self.directory, self.port, settings or {})
            self.recipe.prepare(self._run)
        except BaseException:
            shutil.rmtree(self.directory, ignore_errors=True)
            raise

    @property
    def log(self) -> Path:
        """The path of the server's log file."""
        return self.directory / "log"

    @property
    def pid(self) -> int | None:
        """The server's PID, or None if it has not been started."""
        return None if self._process is None else self._process.pid

    def url(self, database: str = "") -> str:
        """Return the connection URL for ``database`` (default: a database that always exists)."""
        return self.recipe.url(database)

    def create_database(self, database: str) -> str:
        """Create a database and return its URL."""
        create = self.database.statements.create
        assert create is not None
        with contextlib.closing(drivers.connect(self.url())) as session:
            session.execute(Statement(create(database), outside=True))
        return self.url(database)

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self.recipe.command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd="/",
                user=self.recipe.user,
                preexec_fn=_die_with_parent,
                start_new_session=True,  # shield the server from Ctrl-C; its parent stops it
            )
        self._wait(self.recipe.is_ready)

    def kill(self) -> None:
        """Kill the server and its child processes with SIGKILL.

        PostgreSQL does not start again while one of its children still runs.
        """
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)  # so that it does not fork
        forked = list_child_pids(self._process.pid)
        self._process.kill()
        for pid in forked:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self._process.wait()
        wait_until(lambda: not any(inspect_process(pid) for pid in forked), START_TIMEOUT_S)

    def stop(self) -> None:
        """Stop the server and delete its directory."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(self.recipe.stop_signal)
            try:
                self._process.wait(10)
            except subprocess.TimeoutExpired:
                self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def _wait(self, condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + START_TIMEOUT_S
        while not condition():
            assert self._process is not None
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"{self.recipe.command()[0]} did not start: {self.log.read_text()[-2000:]}")
            time.sleep(0.05)

    def _run(self, *command: str) -> str:
        done = subprocess.run(command, capture_output=True, text=True, cwd="/", user=self.recipe.user, check=False)
        if done.returncode:
            raise RuntimeError(f"{command[0]} failed: {done.stdout}{done.stderr}")
        return done.stdout

"""Three nodes, a resolver and two banks. Two web servers serve alice, and bob runs here, on SQLite."""

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from raftcoord.participants.serve import ready_line, serve_in_thread
from raftcoord.processes.ports import find_free_ports
from tests.databases.pooler import Pooler
from tests.judges.participants.replicated import bank
from tests.judges.participants.replicated.topologies import query
from tests.judges.participants.web_stacks.service_setup import PARTICIPANT_USER, POOLER_VARIABLE, RESOURCE, URL_VARIABLE
from tests.support.kill_harness import SETTLE_S, Victims
from tests.support.paths import program_environment
from tests.support.until import until

INSTANCES: Final = 2
DEFAULT_DRIVERS: Final = {
    ("fastapi", "postgresql"): "asyncpg",
    ("fastapi", "mariadb"): "aiomysql",
    ("flask", "postgresql"): "psycopg",
    ("flask", "mariadb"): "pymysql",
}


@dataclass(frozen=True)
class Settings:
    stack: str
    database: str
    orders: int
    has_pooler: bool = False
    is_preloaded: bool = False
    """Whether gunicorn imports the service, and then forks two workers."""
    driver: str | None = None

    @property
    def url_scheme(self) -> str:
        return f"{self.database}+{self.driver or DEFAULT_DRIVERS[self.stack, self.database]}"

    @property
    def workers(self) -> int:
        return 2 if self.is_preloaded else 1


def _make_command(settings: Settings, port: int) -> list[str]:
    app = f"{__package__}.{settings.stack}_service:app"
    if settings.stack == "fastapi" and not settings.is_preloaded:
        return [sys.executable, "-m", "uvicorn", app, "--host=127.0.0.1", f"--port={port}", "--no-access-log"]
    command = [sys.executable, "-m", "gunicorn", app, f"--bind=127.0.0.1:{port}", f"--workers={settings.workers}"]
    command.append(f"--config=python:{__package__}.gunicorn_settings")
    command.append("--threads=4" if settings.stack == "flask" else "--worker-class=uvicorn.workers.UvicornWorker")
    if settings.is_preloaded:
        command.append("--preload")
    return command


class Instance:
    """A web server with alice's participant in each worker. A restart creates a new object."""

    def __init__(self, settings: Settings, variables: dict[str, str], log: Path) -> None:
        (self.port,) = find_free_ports(1)
        self.log = log
        self.is_killed = False
        self._workers = settings.workers
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                _make_command(settings, self.port),
                cwd=log.parent,
                env=program_environment() | variables,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )

    def wait_until_ready(self) -> None:
        until(lambda: self._is_ready() or self._process.poll() is not None, "an instance's start", SETTLE_S)
        assert self._process.poll() is None, "an instance has exited during its start"

    def _is_ready(self) -> bool:
        socket.create_connection(("127.0.0.1", self.port)).close()
        return self.log.read_text(errors="replace").count(ready_line("alice")) >= self._workers

    def kill(self) -> None:
        """Kill the server and its workers at once."""
        if not self.is_killed:
            self.is_killed = True
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            self._process.wait()


class Site:
    """Everything that it starts is stopped by ``stack``. Raises ServerNotInstalled."""

    def __init__(self, stack: ExitStack, settings: Settings) -> None:
        self.settings = settings
        self.serving: list[Instance] = []
        """The instances that receive web requests, oldest first."""
        self._stack = stack
        self._started: list[Instance] = []
        self._directory = Path(stack.enter_context(TemporaryDirectory()))
        self._variables = {"RAFTCOORD_CONFIG": str(self._directory / "cluster.yaml")}
        self._cluster = Victims(self._directory, stack, **{settings.database: RESOURCE})
        self.client = self._cluster.client
        self.alice_url = self._cluster.databases.banks[RESOURCE].url
        """It bypasses the pooler."""
        self._create_participant_user()
        service_url = self._start_pooler() if settings.has_pooler else self.alice_url
        self._variables[URL_VARIABLE] = f"{settings.url_scheme}://{service_url.partition('://')[2]}"

        self.bob_url = f"sqlite:///{self._directory}/bob.db?mode=rwc"
        for url in (self.alice_url, self.bob_url):
            query(url, *bank.TABLES, bank.OPEN_ACCOUNTS)
        stack.callback(serve_in_thread(lambda: bank.Bank("bob", self.bob_url), "bob", self._cluster.config))
        self.faults: list[tuple[str, Callable[[], int]]] = [
            ("connections", self._kill_connections),
            ("instances", self._kill_instance),
            ("connections", self._kill_connections),
            ("leaders", self._kill_leader),
        ]
        """One round of faults. Each function returns the number of its victims."""

    def _create_participant_user(self) -> None:
        if self.settings.database == "postgresql":
            query(self.alice_url, f"CREATE ROLE {PARTICIPANT_USER} LOGIN SUPERUSER")
        else:
            user = f"{PARTICIPANT_USER}@'127.0.0.1'"
            query(self.alice_url, f"CREATE USER {user}", f"GRANT ALL ON * TO {user}")

    def _start_pooler(self) -> str:
        """Return the URL of alice's database through PgBouncer."""
        pooler = Pooler(self._cluster.databases.servers["postgresql"])
        self._stack.callback(pooler.close)
        until(pooler.is_ready, "a connection through PgBouncer")
        self._variables[POOLER_VARIABLE] = "1"
        return pooler.url(self.alice_url.rpartition("/")[2])

    def start_instances(self) -> None:
        """Start the missing instances, and wait until they are ready."""
        for instance in [self._start_instance() for _ in range(INSTANCES - len(self.serving))]:
            instance.wait_until_ready()
            self.serving = [*self.serving, instance]  # a new list, because other threads choose from the old one

    def _start_instance(self) -> Instance:
        instance = Instance(self.settings, self._variables, self._directory / f"alice-{len(self._started)}.log")
        self._stack.callback(instance.kill)
        self._started.append(instance)
        return instance

    def read_log(self) -> str:
        """Return the output of all instances."""
        return "".join(instance.log.read_text(errors="replace") for instance in self._started)

    def _kill_instance(self) -> int:
        oldest, *self.serving = self.serving
        oldest.kill()
        self.start_instances()
        return 1

    def _kill_leader(self) -> int:
        self._cluster.again["leader"]()
        return 1

    def _kill_connections(self) -> int:
        """Kill the participant's connections. Behind the pooler, these are its user's connections to the server."""
        if self.settings.database == "postgresql":
            kill = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{PARTICIPANT_USER}'"
            return len(query(self.alice_url, kill))
        found = query(
            self.alice_url, f"SELECT id FROM information_schema.processlist WHERE user = '{PARTICIPANT_USER}'"
        )
        query(self.alice_url, f"KILL USER {PARTICIPANT_USER}")
        return len(found)

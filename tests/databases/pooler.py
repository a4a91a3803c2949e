"""PgBouncer in transaction mode."""

import shutil
import subprocess

import psycopg

from raftcoord.databases.database import ServerNotInstalled
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer

SESSIONS = 5
"""The number of server connections per user and database.

While all programs but one wait for a row, that one must be able to commit.
"""


class Pooler:
    """A PgBouncer in front of ``server``."""

    def __init__(self, server: DatabaseServer) -> None:
        binary = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
        if binary is None:
            raise ServerNotInstalled("no pgbouncer was found (apt-get install pgbouncer)", "PgBouncer")
        (self.port,) = find_free_ports(1)
        users, settings, self.log = (  # parallel tests share the server's directory
            server.directory / f"pgbouncer-{self.port}.{suffix}" for suffix in ("users", "ini", "log")
        )
        users.write_text('"postgres" ""\n"pooled_app" ""\n')
        settings.write_text(
            f"[databases]\n* = host=127.0.0.1 port={server.port}\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {self.port}\nunix_socket_dir =\n"
            f"auth_type = trust\nauth_file = {users}\npool_mode = transaction\ndefault_pool_size = {SESSIONS}\n"
            "server_round_robin = 1\n"
        )
        with self.log.open("wb") as log:
            self._process = subprocess.Popen(
                [binary, str(settings)], user=server.recipe.user, stdin=subprocess.DEVNULL, stderr=log, cwd="/"
            )

    def is_ready(self) -> bool:
        """Return whether PgBouncer accepts connections. If it has exited, raise AssertionError with its output."""
        assert self._process.poll() is None, f"PgBouncer has ended: {self.log.read_text()}"
        psycopg.connect(self.url("postgres")).close()
        return True

    def url(self, database: str, user: str = "postgres") -> str:
        """Return the bank's URL through the pooler, for a user whose sessions start with another role."""
        return f"postgresql://{user}@127.0.0.1:{self.port}/{database}"

    def close(self) -> None:
        self._process.terminate()
        self._process.wait()

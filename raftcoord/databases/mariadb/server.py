"""Runs a temporary MariaDB or MySQL server, for tests, demos and benchmarks."""

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from raftcoord.databases.database import ServerNotInstalled

INSTALL_HINT: Final = "apt-get install mariadb-server-core mariadb-client-core, which starts no service"


BINLOG_SETTINGS: Final = {"log-bin": "binlog", "sync-binlog": "1", "binlog-format": "ROW", "server-id": "1"}
"""Settings that enable the binary log, which changes how the server recovers from a crash."""


def find() -> tuple[str, str]:
    """Return the paths of the server and of mariadb-install-db. Raises ServerNotInstalled."""
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin"
    server = shutil.which("mariadbd", path=path) or shutil.which("mysqld", path=path)
    install = shutil.which("mariadb-install-db")
    if not server or not install:
        raise ServerNotInstalled(f"no MariaDB server was found ({INSTALL_HINT})", "MariaDB")
    return server, install


class MariaDbRecipe:
    """The ServerRecipe for MariaDB. The root user connects over TCP without a password."""

    stop_signal = signal.SIGTERM

    def __init__(self, directory: Path, port: int, settings: Mapping[str, str]) -> None:
        self.binary, self.install = self._find_binaries()
        self.user = "root" if os.geteuid() == 0 else None
        self.socket = directory / "socket"
        self._directory = directory
        self._port = port
        self._settings: dict[str, object] = {
            "port": port,
            "bind-address": "127.0.0.1",
            "socket": self.socket,
            "pid-file": directory / "pid",
            # A starting server deletes all temporary tables in this directory. That can crash a server that shares it.
            "tmpdir": directory,
            "innodb-buffer-pool-size": "24M",
            "innodb-log-file-size": "8M",
            "innodb-lock-wait-timeout": 5,
            **settings,
        }

    def _find_binaries(self) -> tuple[str, str]:
        return find()

    def prepare(self, run: Callable[..., str]) -> None:
        run(
            self.install, "--no-defaults", f"--datadir={self._directory / 'data'}", "--skip-test-db",
            "--auth-root-authentication-method=normal", "--innodb-log-file-size=8M", f"--tmpdir={self._directory}",
            *self._user_arguments(),
        )  # fmt: skip

    def command(self) -> list[str]:
        settings = [f"--{name}={value}" for name, value in self._settings.items()]
        if "log-bin" not in self._settings:
            settings.append("--skip-log-bin")
        data = f"--datadir={self._directory / 'data'}"
        return [self.binary, "--no-defaults", data, *self._user_arguments(), *settings, "--skip-name-resolve"]

    def _user_arguments(self) -> list[str]:
        return [f"--user={self.user}"] if self.user else []

    def is_ready(self) -> bool:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port), timeout=1) as probe:
            return bool(probe.recv(1))
        return False

    def url(self, database: str = "") -> str:
        return f"mariadb://root@127.0.0.1:{self._port}/{database}"


def find_mysql() -> str:
    """Return the path of MySQL's ``mysqld``. Raises ServerNotInstalled.

    Searches PATH, /usr/sbin and ``<sys.prefix>/mysql/bin``, in that order.
    """
    own = Path(sys.prefix, "mysql")
    for directory in (*os.get_exec_path(), "/usr/sbin", str(own / "bin")):
        if server := shutil.which("mysqld", path=directory):
            done = subprocess.run([server, "--version"], capture_output=True, text=True, check=False)
            if done.returncode == 0 and "MariaDB" not in done.stdout:  # MariaDB installs a mysqld too
                return server
    get = f"put its mysqld on PATH, or run: micromamba create -p {own} -c conda-forge mysql-server=8.4"
    raise ServerNotInstalled(f"no MySQL server was found ({get})", "MySQL")


class MySqlRecipe(MariaDbRecipe):
    """The ServerRecipe for MySQL."""

    def __init__(self, directory: Path, port: int, settings: Mapping[str, str]) -> None:
        own = {"innodb-redo-log-capacity": "16M", "loose-mysqlx": "OFF", "performance-schema": "OFF"}
        super().__init__(directory, port, {**own, "secure-file-priv": "NULL", **settings})
        del self._settings["innodb-log-file-size"]

    def _find_binaries(self) -> tuple[str, str]:
        server = find_mysql()
        return server, server

    def prepare(self, run: Callable[..., str]) -> None:
        grants = self._directory / "grants.sql"
        grants.write_text("CREATE USER root@'127.0.0.1';\nGRANT ALL ON *.* TO root@'127.0.0.1' WITH GRANT OPTION;\n")
        run(
            self.install, "--no-defaults", "--initialize-insecure", f"--datadir={self._directory / 'data'}",
            f"--init-file={grants}", "--innodb-redo-log-capacity=16M", f"--tmpdir={self._directory}",
            *self._user_arguments(),
        )  # fmt: skip

    def url(self, database: str = "") -> str:
        return f"mysql://root@127.0.0.1:{self._port}/{database}"

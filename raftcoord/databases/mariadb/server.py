"""Runs a temporary MariaDB server, for tests, demos and benchmarks."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from raftcoord.databases.database import ServerNotInstalled

GET: Final = "apt-get install mariadb-server-core mariadb-client-core, which starts no service"


BINARY_LOG: Final = {"log-bin": "binlog", "sync-binlog": "1", "binlog-format": "ROW", "server-id": "1"}
"""Settings of a server with replicas. With them it recovers from a crash in another way."""


def find() -> tuple[str, str]:
    """The paths of the server and of mariadb-install-db. Raises ServerNotInstalled."""
    path = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin"
    server = shutil.which("mariadbd", path=path) or shutil.which("mysqld", path=path)
    install = shutil.which("mariadb-install-db")
    if not server or not install:
        raise ServerNotInstalled(f"no MariaDB server was found ({GET})", "MariaDB")
    return server, install


class MariaDbRecipe:
    """See ServerRecipe. The user root has no password, and connects over TCP."""

    stop_signal = signal.SIGTERM

    def __init__(self, directory: Path, port: int, durable: bool, settings: Mapping[str, str]) -> None:
        self.binary, self.install = find()
        self.user = "root" if os.geteuid() == 0 else None
        self.socket = directory / "socket"
        self._directory = directory
        self._port = port
        self._settings: dict[str, object] = {
            "port": port,
            "bind-address": "127.0.0.1",
            "socket": self.socket,
            "pid-file": directory / "pid",
            "innodb-buffer-pool-size": "24M",
            "innodb-log-file-size": "8M",
            "innodb-lock-wait-timeout": 5,
            "innodb-flush-log-at-trx-commit": 1 if durable else 2,
            **settings,
        }

    def prepare(self, run: Callable[..., str]) -> None:
        run(
            self.install, "--no-defaults", f"--datadir={self._directory / 'data'}", "--skip-test-db",
            "--auth-root-authentication-method=normal", "--innodb-log-file-size=8M", f"--tmpdir={self._directory}",
            *self._as_user(),
        )  # fmt: skip

    def command(self) -> list[str]:
        settings = [f"--{name}={value}" for name, value in self._settings.items()]
        if "log-bin" not in self._settings:
            settings.append("--skip-log-bin")
        data = f"--datadir={self._directory / 'data'}"
        return [self.binary, "--no-defaults", data, *self._as_user(), *settings, "--skip-name-resolve"]

    def _as_user(self) -> list[str]:
        return [f"--user={self.user}"] if self.user else []

    def answers(self) -> bool:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self._port), timeout=1) as probe:
            return bool(probe.recv(1))
        return False

    def url(self, database: str = "") -> str:
        return f"mariadb://root@127.0.0.1:{self._port}/{database}"

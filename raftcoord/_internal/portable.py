"""System calls that differ between Linux, macOS and Windows. On Windows, only the client is supported."""

import os
import socket
import sys
from collections.abc import Callable
from typing import Final
lazy import fcntl

from raftcoord.errors import ConfigError

IS_UNIX: Final = hasattr(os, "fork")

KEEPIDLE: Final = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
"""The socket option for the idle time before the first keepalive probe. macOS calls it TCP_KEEPALIVE."""


def require_unix(what: str) -> None:
    """Raise ConfigError on Windows."""
    if not IS_UNIX:
        raise ConfigError(
            f"{what} does not run on Windows. Run it in WSL (wsl --install) or on a Linux server; a Windows program "
            "can connect to those nodes with Client.from_env"
        )


def at_fork(**hooks: Callable[[], object]) -> None:
    """Call ``os.register_at_fork`` if this system can fork."""
    if IS_UNIX:
        os.register_at_fork(**hooks)


def sync_file(descriptor: int, *, data_only: bool = False) -> None:
    """Flush a file to disk. With ``data_only``, its modification time need not be flushed. Raises OSError."""
    if sys.platform == "darwin":
        fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)  # on macOS, fsync does not flush the disk's cache
    elif data_only:
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)

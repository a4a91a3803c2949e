"""Helpers for sockets: addresses as text, readiness, deadlines, and the detection of a peer whose machine is gone."""

import io
import select
import socket
import time
from typing import Any

from raftcoord._internal.portable import KEEPIDLE


def format_address(peer: Any) -> str:
    """Format a socket's peer address as host:port."""
    if isinstance(peer, tuple) and len(peer) >= 2:
        return f"[{peer[0]}]:{peer[1]}" if ":" in str(peer[0]) else f"{peer[0]}:{peer[1]}"
    return str(peer or "?")


def enable_keepalive(sock: Any, silent_ms: int) -> None:
    """Configure TCP keepalive to drop the connection after about ``silent_ms`` without an acknowledgement.

    This covers both unacknowledged data and idle connections, which the kernel probes. The kernel also drops the
    connection if the peer stops reading for that long, for example because it is suspended (tcp(7)).
    """
    if sock is None or not hasattr(socket, KEEPIDLE):
        return
    probe_s = max(1, silent_ms // 3000)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        (getattr(socket, KEEPIDLE), probe_s),
        (socket.TCP_KEEPINTVL, probe_s),
        (socket.TCP_KEEPCNT, 3),
    ):
        sock.setsockopt(socket.IPPROTO_TCP, option, value)
    if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, silent_ms)


def is_ready(sock: Any, seconds: float, *, to_read: bool = True, to_write: bool = False) -> bool:
    """Wait up to ``seconds`` for ``sock`` to become ready, and return whether it did.

    ``to_read`` and ``to_write`` select the events to wait for. A closed connection also counts as ready.
    """
    if not hasattr(select, "poll"):  # eventlet removes it; its select() lets other greenlets run
        return any(select.select([sock] if to_read else [], [sock] if to_write else [], [], seconds))
    polled = select.poll()
    polled.register(sock, select.POLLIN * to_read | select.POLLOUT * to_write)
    return bool(polled.poll(seconds * 1000))


def resolve_bind_address(host: str, port: int) -> tuple[int, Any]:
    """Return the family and address to bind for ``host``, preferring IPv4. Raises OSError for an unknown host."""
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = min(found, key=lambda each: each[0] != socket.AF_INET)
    return family, address


class DeadlineSocket:
    """A socket wrapper that enforces one deadline, ``until``, across all sends and receives of an HTTP exchange."""

    def __init__(self, connected: socket.socket, until: float) -> None:
        self.until = until
        self.connected = connected

    def sendall(self, sent: bytes) -> None:
        self.apply_deadline()
        self.connected.sendall(sent)

    def makefile(self, mode: str) -> io.BufferedReader:
        return io.BufferedReader(_DeadlineReader(self, self.connected.makefile(mode, buffering=0)))  # type: ignore[call-overload]

    def apply_deadline(self) -> None:
        """Set the timeout of the next operation to the time that is left."""
        left_s = self.until - time.monotonic()
        if left_s <= 0:
            raise TimeoutError
        self.connected.settimeout(left_s)

    def close(self) -> None:
        self.connected.close()


class _DeadlineReader(io.RawIOBase):
    def __init__(self, timed: DeadlineSocket, raw: io.RawIOBase) -> None:
        self._timed = timed
        self._raw = raw

    def readable(self) -> bool:
        return True

    def readinto(self, into: Any) -> int | None:
        self._timed.apply_deadline()
        return self._raw.readinto(into)

    def close(self) -> None:
        self._raw.close()
        super().close()

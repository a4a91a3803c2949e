"""A proxy in front of a database that can become silent: it then accepts data, and forwards nothing."""

import contextlib
import copy
import socket
import threading
from collections.abc import Callable, Iterator
from multiprocessing import get_context
from multiprocessing.managers import BaseManager
from types import SimpleNamespace

from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank


class Proxy:
    """Listens on ``port`` and forwards to ``upstream``, until ``silence``."""

    def __init__(self, upstream: int) -> None:
        self.upstream = upstream
        self.on_request: Callable[[bytes], bytes] = lambda chunk: chunk
        """Receives each chunk that a client sends, and returns what to forward."""
        self._sockets: list[socket.socket] = []
        self._silenced: frozenset[socket.socket] = frozenset()
        self._silent = threading.Event()
        self._listening = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listening.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def get_port(self) -> int:
        """Return the port. Other processes can call methods, but cannot read attributes."""
        return self.port

    def silence(self) -> None:
        """Forward nothing from now on, in either direction. Connections stay open."""
        self._silent.set()

    def silence_open_connections(self) -> None:
        """Like ``silence``, but new connections work."""
        self._silenced = frozenset(self._sockets)

    def cut_responses(self) -> None:
        """Close the open connections towards their clients. A request that is being forwarded still arrives."""
        for near in self._sockets[::2]:
            with contextlib.suppress(OSError):
                near.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for each in [self._listening, *self._sockets]:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near, _ = self._listening.accept()
                far = socket.create_connection(("127.0.0.1", self.upstream))
                self._sockets += [near, far]
                for source, sink in ((near, far), (far, near)):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    threading.Thread(target=self._forward, args=(source, sink, sink is far), daemon=True).start()

    def _forward(self, source: socket.socket, sink: socket.socket, is_request: bool) -> None:
        with contextlib.suppress(OSError):
            while chunk := source.recv(65536):
                if not self._silent.is_set() and sink not in self._silenced:
                    sink.sendall(self.on_request(chunk) if is_request else chunk)
            if not self._silent.is_set() and sink not in self._silenced:
                sink.shutdown(socket.SHUT_WR)


class _ProxyProcess(BaseManager):
    """Runs a Proxy in a child process."""


_ProxyProcess.register("Proxy", Proxy)


@contextlib.contextmanager
def proxied(bank: Bank, *, holds_gil: bool = False) -> Iterator[tuple[Bank, Proxy]]:
    """The same bank, with a url that leads through the proxy.

    ``holds_gil``: the driver stops all threads while it waits for the server, so the proxy needs its own process.
    """
    assert isinstance(bank, (PostgreSqlBank, MariaDbBank))
    with contextlib.ExitStack() as stack:
        create = stack.enter_context(_ProxyProcess(ctx=get_context("spawn"))).Proxy if holds_gil else Proxy
        proxy = stack.enter_context(contextlib.closing(create(bank.server.port)))
        behind = copy.copy(bank)
        behind.server = SimpleNamespace(port=proxy.get_port())  # type: ignore[assignment]
        behind.url = bank.url.replace(f":{bank.server.port}/", f":{proxy.get_port()}/")
        yield behind, proxy


@contextlib.contextmanager
def silent_server() -> Iterator[int]:
    """The port of a server that accepts connections and sends nothing."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening.getsockname()[1]

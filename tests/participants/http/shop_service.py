"""docs/examples/shop.py inside the process of the tests, and servers with invalid answers."""

import importlib.util
import re
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT

EXAMPLES = ROOT / "docs" / "examples"

_spec = importlib.util.spec_from_file_location("shop", EXAMPLES / "shop.py")
assert _spec is not None
assert _spec.loader is not None
shop: Any = importlib.util.module_from_spec(_spec)
_spec.loader.exec_module(shop)


class Server(ThreadingHTTPServer):
    """``hung_up`` is released for each connection that the server closes."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, handler: Any) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.hung_up = threading.Semaphore(0)

    def shutdown_request(self, request: Any) -> None:
        super().shutdown_request(request)
        self.hung_up.release()


class ShopService:
    """A service of the shop on a free port, with its state in ``path``.

    ``idle_s``: when it closes an idle connection. Unless ``is_checking``, it ignores the Raftcoord-Expect header.
    ``requests`` has the path of each request.
    """

    def __init__(
        self,
        path: Path,
        role: str = "stock",
        context: ssl.SSLContext | None = None,
        idle_s: float | None = None,
        *,
        is_checking: bool = True,
        protocol: str = "HTTP/1.1",
    ) -> None:
        self.is_checking = is_checking
        self.requests: list[str] = []
        self._role = role
        self.open(path)
        service = self

        class Handler(shop.Handler):  # type: ignore[misc]
            timeout = idle_s
            protocol_version = protocol

            def serve(self, asked: Any) -> None:
                service.requests.append(self.path)
                self.branches = service.branches
                if not service.is_checking:
                    del self.headers["Raftcoord-Expect"]
                super().serve(asked)

        self._server = Server(Handler)
        self.hung_up = self._server.hung_up
        if context is not None:
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.url = f"http://127.0.0.1:{self._server.server_port}/tcc"
        self._thread = threading.Thread(target=self._server.serve_forever, args=(0.005,), daemon=True)
        self._thread.start()

    def open(self, path: Path) -> None:
        """Use the state in ``path`` from now on. The connections stay open, as they do behind a proxy."""
        work = shop.Order() if self._role == "order" else shop.Amounts()
        self.branches = shop.Branches(work, path, shop.OPENED[self._role])

    def stop(self) -> None:
        """End it like a crash: nothing is closed, and only the state on the disk is left."""
        self._server.shutdown()
        self._server.server_close()


Connection = Any
"""A socket."""


@contextmanager
def liar(say: Callable[[Connection, bytes], None]) -> Iterator[str]:
    """A server that reads each request and calls ``say`` with it. Returns its URL."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            request: bytes = self.request.recv(65_536)
            length = re.search(rb"Content-Length: (\d+)", request)
            while (
                length
                and len(request.partition(b"\r\n\r\n")[2]) < int(length[1])
                and (more := self.request.recv(65_536))
            ):
                request += more  # the head can arrive in a separate packet
            try:
                say(self.request, request)
            except OSError:  # the other end has closed the connection
                return

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        thread = threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True)
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}/tcc"
        finally:
            server.shutdown()


def answer(status: str, body: bytes, *headers: str) -> bytes:
    """A complete HTTP response."""
    head = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", "Connection: close", *headers]
    return "\r\n".join(head).encode() + b"\r\n\r\n" + body

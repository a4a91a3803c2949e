"""Targets for tests of the outbox: one in memory, and an HTTP server."""

import json
import threading
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from raftcoord.databases import drivers
from raftcoord.databases.session import DriverSession
from raftcoord.limits import OutboxBounds
from raftcoord.outbox import NotDelivered, OutboxMessage, OutboxRelay
from raftcoord.outbox.messages import ensure_tables


def message(key: str = "alice", body: str = "{}") -> OutboxMessage:
    return OutboxMessage(1, uuid.uuid4().hex, "orders", key, body, 1)


class Remembering:
    """Accepts all messages, except those for which ``refuses`` returns a reason."""

    def __init__(self) -> None:
        self.taken: list[OutboxMessage] = []
        self.refuses: Callable[[OutboxMessage], str] = lambda message: ""

    def send(self, message: OutboxMessage) -> None:
        if why := self.refuses(message):
            raise NotDelivered(why)
        self.taken.append(message)

    def close(self) -> None:
        pass

    def bodies(self, key: str) -> list[Any]:
        """Return the messages of a key in the order of their first arrival, each one once."""
        return [json.loads(each.body) for each in {each.id: each for each in self.taken if each.key == key}.values()]


@contextmanager
def relaying(url: str, target: Any, topic: str = "orders", bounds: OutboxBounds = OutboxBounds()) -> Iterator[None]:
    """Run a relay for the duration of the block."""
    stop = threading.Event()
    thread = threading.Thread(target=OutboxRelay(url, topic, target, bounds).run, args=(stop,))
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


@contextmanager
def speaking(url: str) -> Iterator[DriverSession]:
    """Open a separate connection to a database that has the outbox tables."""
    session = drivers.connect(url)
    try:
        ensure_tables(session)
        yield session
    finally:
        session.close()


class Hook:
    """A web server. ``answer`` returns the status for a request with these headers and this body."""

    def __init__(self) -> None:
        self.got: list[tuple[str, dict[str, str], bytes]] = []
        self.answer: Callable[[dict[str, str], bytes], int] = lambda headers, body: 204
        self.response_headers: dict[str, str] = {}
        self.response_body = b""
        hook = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                headers = dict(self.headers.items())
                status = hook.answer(headers, body)
                if 200 <= status < 300:
                    hook.got.append((self.path, headers, body))
                self.send_response(status)
                self.send_header("Content-Length", str(len(hook.response_body)))
                for name, value in hook.response_headers.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(hook.response_body)

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.daemon_threads = True
        self.port = self._server.server_address[1]
        self.url = f"http://127.0.0.1:{self.port}/hooks"
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.02})
        self._thread.start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()

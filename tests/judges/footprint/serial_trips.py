"""Counts serial round trips: those to several databases count once if the client overlaps them."""

import select
import socket
import threading
import time
from contextlib import ExitStack, suppress
from urllib.parse import urlsplit


class SerialTrips(ExitStack):
    """Proxies with a common logical clock. A request follows all responses that were delivered before it arrived.

    A client that is too slow to send its overlapping requests within ``hold_s`` gets a higher count, never a lower one.
    """

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.hold_s = 0.0
        self._lock = threading.Lock()

    def proxy(self, url: str) -> str:
        """Return a URL for the same database whose round trips are counted."""
        port, listener = urlsplit(url).port, self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, args=(listener, port), daemon=True).start()
        return url.replace(f":{port}/", f":{listener.getsockname()[1]}/")

    def _accept(self, listener: socket.socket, port: int) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._forward, args=(listener.accept()[0], port), daemon=True).start()

    def _forward(self, client: socket.socket, port: int) -> None:
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as server:
            for each in (client, server):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            position = 0
            while data := (source := select.select([client, server], [], [])[0][0]).recv(1 << 16):
                if source is server:
                    with self._lock:
                        self.count, position = max(self.count, position), 0
                elif not position and b"NOTIFY" not in data:  # a background thread wakes the workers
                    position = self.count + 1
                    time.sleep(self.hold_s)
                (client if source is server else server).sendall(data)

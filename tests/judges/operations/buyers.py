"""Orders for the tutorial's shop, whose web servers listen on Unix sockets."""

import http.client
import itertools
import json
import random
import socket
import threading
import time
import uuid
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path

from tests.support.until import stalled_s, until


def is_healthy(server: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(30)
        connection.connect(str(server))
        connection.sendall(b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n")
        return bool(connection.recv(4096))


class Buyers:
    """Each buyer repeats its request with the same key until it gets an order."""

    def __init__(self, server: Path, count: int = 3, pause_s: float = 0.0) -> None:
        self.servers = [server]
        self.pause_s = pause_s
        self.last_key = ""
        self.orders: list[int] = []
        self.times: list[tuple[float, float]] = []
        self.statuses: Counter[int] = Counter()  # 0: no response
        self.ending = self.abandoned = False
        self.threads = [threading.Thread(target=self._buy) for _ in range(count)]
        for thread in self.threads:
            thread.start()

    def _buy(self) -> None:
        while not self.ending:
            key = uuid.uuid4().hex
            while not self.abandoned and not self._post(key):
                time.sleep(0.05)
            self.last_key = key
            time.sleep(self.pause_s)

    def _post(self, key: str) -> bool:
        headers = {"Idempotency-Key": key, "Content-Type": "application/x-www-form-urlencoded"}
        with suppress(OSError, http.client.HTTPException), closing(http.client.HTTPConnection("localhost")) as web:
            web.sock = socket.socket(socket.AF_UNIX)
            web.sock.settimeout(30)
            web.sock.connect(str(random.choice(self.servers)))
            web.request("POST", "/orders", "item=tea&card=visa", headers)
            with web.getresponse() as response:
                self.statuses[response.status] += 1
                if response.status == 201:
                    self.orders.append(json.load(response)["order"])
                    self.times.append((time.monotonic(), stalled_s()))
                return response.status == 201
        self.statuses[0] += 1
        return False

    def wait_for(self, more: int) -> None:
        count = len(self.orders) + more
        until(lambda: len(self.orders) >= count, "orders continue")

    def longest_pause_s(self) -> tuple[float, float]:
        """Return the longest wait since the last call, in wall time and excluding CPU and disk contention."""
        times, self.times = sorted(self.times), self.times[-1:]
        pauses = [(b[0] - a[0], b[1] - a[1]) for a, b in itertools.pairwise(times)]
        return max(real for real, _ in pauses), max(real - stalled for real, stalled in pauses)

    def finish(self) -> list[int]:
        """Wait until each buyer has its last order. Returns all orders."""
        self.ending = True
        until(lambda: not any(each.is_alive() for each in self.threads), "every buyer has its order", 120)
        return self.orders

    def close(self) -> None:
        self.ending = self.abandoned = True
        for thread in self.threads:
            thread.join()

"""The processes of one participant. They are forked from a server that has imported their modules."""

import math
import multiprocessing
import os
import signal
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.judges.instances import application
from tests.judges.instances.application import Settings
from tests.judges.instances.history import Life, Span
from tests.support.until import until

_CONTEXT: Final = multiprocessing.get_context("forkserver")
_CONTEXT.set_forkserver_preload(["tests.judges.instances.preload"])
_STARTING: Final = threading.Lock()
"""``multiprocessing`` polls all children when it starts one, and only one thread at a time may read an exit code."""


class Instance:
    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.life = Life(settings.fee, started=time.monotonic())
        self._stopping = threading.Lock()
        self._process = _CONTEXT.Process(target=application.run, args=(settings,))
        with _STARTING:
            self._process.start()

    def wait_until_ready(self) -> None:
        until(lambda: self.settings.ready_file.exists() or not self.is_running, "the instance's start")
        self.life.ready = time.monotonic()

    @property
    def is_running(self) -> bool:
        with _STARTING:
            return self._process.is_alive()

    def stop(self) -> None:
        """Send SIGTERM, and wait for the exit."""
        with self._stopping:
            if self.life.ended == math.inf:  # a second signal would end its wait for the outcomes of its votes
                self.life.ended = time.monotonic()
                self._send(signal.SIGTERM)
        until(lambda: not self.is_running, "the instance's stop", seconds=90)

    def kill(self, at: float | None = None) -> None:
        """Kill the process. If it has killed itself, pass the time as ``at``."""
        self.life.ended = min(self.life.ended, at or time.monotonic())
        self.life.is_killed = True
        self._send(signal.SIGKILL)

    def freeze(self, seconds: float, since: float | None = None) -> None:
        """Suspend the process for a while. If it suspends itself, pass the time as ``since``."""
        start = since or time.monotonic()
        if since is None:
            self._send(signal.SIGSTOP)
        time.sleep(seconds)
        self.resume()
        self.life.freezes.append(Span(start, time.monotonic()))

    def resume(self) -> None:
        self._send(signal.SIGCONT)

    def _send(self, number: signal.Signals) -> None:
        assert self._process.pid is not None
        if self.is_running:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    def close(self) -> None:
        self._send(signal.SIGKILL)
        until(lambda: not self.is_running, "the instance's exit")


class Fleet:
    """All instances of participant ``name``, including the ended ones. New ones charge ``fee``."""

    def __init__(self, name: str, store_url: str, cluster_url: str, directory: Path) -> None:
        self.name = name
        self.fee = 0
        self.instances: list[Instance] = []
        self._place = (store_url, cluster_url, directory)
        self._lock = threading.Lock()

    def start(self, count: int = 1) -> None:
        """Start instances, and wait until they are ready."""
        with self._lock:
            first = len(self.instances)
            new = [Instance(Settings(self.name, first + each, self.fee, *self._place)) for each in range(count)]
            self.instances += new
        for instance in new:
            instance.wait_until_ready()

    def list_serving(self) -> list[Instance]:
        """Return the instances that have become ready, and were neither stopped nor killed."""
        now = time.monotonic()
        return [each for each in self.instances if each.life.ready <= now < each.life.ended]

    def close(self) -> None:
        for instance in self.instances:
            instance.close()

"""Waits for a started process to become ready, extending the timeout while it logs progress.

A node that reads its stored data can take minutes, and logs a line for each second with progress. SQLite checks the
structure of a file in one call without any report, so CPU time and disk reads count as progress as well.
"""

import logging
import re
import resource
import threading
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import IO, Final, Protocol, Self

from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.storage.directory import ReadProgress

log: Final = logging.getLogger("raftcoord.node.start")
log.setLevel(logging.INFO)  # regardless of the configured level, because the parent waits for these lines

EVERY_S: Final = 1.0

_PROGRESS_CPU_S_MIN: Final = 0.02
"""The CPU seconds per reporting interval that count as progress. An idle process uses about a tenth of this."""


class ProgressReporter:
    """Logs a starting node's progress in loading its data, until ``stop`` is called or the ``with`` block exits.

    The loader updates ``reading``. A background thread logs it, and passes each message to ``on_progress``.
    """

    def __init__(self, on_progress: Callable[[str], None] = lambda _: None) -> None:
        self.reading = ReadProgress()
        self._on_progress = on_progress
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._log_progress_until_stopped, name="progress", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def stop(self) -> None:
        self._stopped.set()

    def _log_progress_until_stopped(self) -> None:
        seconds, last_message, cpu_s, blocks = 0.0, "", *_resource_usage()
        while not self._stopped.wait(EVERY_S):
            seconds += EVERY_S
            now_cpu_s, now_blocks = _resource_usage()
            now = str(self.reading)
            if now and (now != last_message or now_cpu_s >= cpu_s + _PROGRESS_CPU_S_MIN or now_blocks > blocks):
                log.info("reading %s, for %.0f s", now, seconds)
                self._on_progress(f"reading {now}")
            last_message, cpu_s, blocks = now, now_cpu_s, now_blocks


def _resource_usage() -> tuple[float, int]:
    used = resource.getrusage(resource.RUSAGE_SELF)
    return used.ru_utime + used.ru_stime, used.ru_inblock


# -- the parent's side, which only waits and never stops a process --------------------------------------------------


START_TIMEOUT_S: Final = 30.0
"""How long a process may take to become ready (s), counted from its last progress."""

_POLL_S: Final = 0.02
_READY_LINE: Final = re.compile(rb"raftcoord \w+ \S+ ready\b")
_PROGRESS_LINE: Final = re.compile(
    rb' raftcoord\.node(?:\.start)?: (reading .*)|"raftcoord\.node(?:\.start)?", "message": "(reading [^"]*)"'
)
"""Matches a progress line in either the text or the JSON log format."""

ProgressCallback = Callable[[str, str], None]
"""Called with ``node n1`` and its progress, such as ``reading decisions: 1,200,000 of 4,700,000``."""


def ignore_progress(_what: str, _reading: str) -> None:
    """Discard a progress report. This is the default callback."""


class StartupLog:
    """Follows a starting process's log, beginning at the current end of ``log_path``."""

    def __init__(self, what: str, log_path: Path) -> None:
        self.what = what
        self.ready = False
        self.reading = ""
        """The process's latest progress message about reading its data, or ""."""
        self.last_line = ""
        self.progress_at = time.monotonic()
        self._log_path = log_path
        self._from = log_path.stat().st_size
        self._file: IO[bytes] | None = None
        self._rest = b""

    def read_new_lines(self) -> bool:
        """Read the lines appended to the log, and return whether the latest progress message has changed."""
        if self._file is None:
            self._file = self._log_path.open("rb")
            self._file.seek(self._from)
        *lines, self._rest = (self._rest + self._file.read()).split(b"\n")
        reading = self.reading
        for line in lines:
            self.ready = self.ready or _READY_LINE.match(line) is not None
            if (found := _PROGRESS_LINE.search(line)) is not None:
                self.reading = (found[1] or found[2]).decode(errors="replace")
            self.last_line = line.decode(errors="replace").strip() or self.last_line
        if reading != self.reading:
            self.progress_at = time.monotonic()
            return True
        return False

    def finish(self) -> None:
        """Read the rest of the log, including an unterminated last line, and close it."""
        self.read_new_lines()
        self.last_line = self._rest.decode(errors="replace").strip() or self.last_line
        self.close()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class StartedProcess(Protocol):
    """A process whose start is being watched."""

    what: str
    log_path: Path
    starting: StartupLog | None

    def poll_exit(self) -> tuple[bool, int | None]:
        """Return whether the process has exited, and its exit code if known."""


def wait_ready(
    processes: Collection[StartedProcess],
    timeout_s: float = START_TIMEOUT_S,
    on_reading: ProgressCallback = ignore_progress,
) -> None:
    """Wait until every process has logged that it is ready.

    If one exits or makes no progress for ``timeout_s``, RaftcoordError is raised with its last log line. The error is a
    ConfigError if the exit code indicates invalid configuration.
    """
    waiting = [(process, process.starting) for process in processes if process.starting is not None]
    try:
        for process, starting in _poll_unready(waiting):
            ended, code = process.poll_exit()  # checked first, so that the log has its last line
            if starting.read_new_lines() and not starting.ready:
                on_reading(process.what, starting.reading)
            if starting.ready:
                continue
            if ended:
                starting.finish()
                last = starting.last_line.removeprefix(f"{process.what}: ")
                why = last or f"it wrote nothing to {process.log_path}"
                raise (ConfigError if code == 2 else RaftcoordError)(f"{process.what} did not start: {why}")
            if time.monotonic() >= starting.progress_at + timeout_s:
                starting.finish()
                last_message = f"its last line: {starting.last_line}" if starting.last_line else "it wrote nothing"
                raise RaftcoordError(
                    f"{process.what} is not ready after {timeout_s:g} s without progress ({last_message}); look at "
                    f"{process.log_path}"
                )
    finally:
        for process, starting in waiting:
            starting.close()
            process.starting = None


def _poll_unready(waiting: list[tuple[StartedProcess, StartupLog]]) -> Iterator[tuple[StartedProcess, StartupLog]]:
    while left := [each for each in waiting if not each[1].ready]:
        yield from left
        time.sleep(_POLL_S)

"""The setup that background processes share: signals, file permissions, logging, and waiting for a database.

The processes of a throwaway cluster also exit when the process that started them ends, even after a kill -9. The parent
holds one end of a pipe, and its children inherit the other. When the parent ends, the kernel closes its end, and each
child reads the end of the file. A child that is stopped by SIGSTOP exits as soon as it continues.
"""

from __future__ import annotations

import functools
import logging
import os
import signal
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final, NoReturn, TypeVar

from raftcoord._internal import logs, permissions
from raftcoord._internal.sanitize import sanitize

_log: Final = logging.getLogger("raftcoord.daemon")
_T = TypeVar("_T")

PARENT_VARIABLE: Final = "RAFTCOORD_LIFELINE"
"""The number of the inherited file descriptor of that pipe."""

_RETRY_S: Final = 1.0
"""The pause between two attempts of ``wait_for`` (s)."""
_REPEAT_S: Final = 60.0
"""How often ``wait_for`` logs that it waits (s)."""


def begin() -> threading.Event:
    """Set up a process that runs threads, and log to stderr. SIGTERM and SIGINT set the returned event, which
    asks it to stop.

    SIGHUP reopens the log file. If stderr is a terminal, which has then been closed, SIGHUP sets the event too. Call
    this in the main thread.
    """
    exit_with_parent()
    os.umask(permissions.UMASK)
    logs.to_stderr("%(asctime)s %(levelname)s %(message)s")
    return stop_event()


def stop_event() -> threading.Event:
    """The event of ``begin``, for a process that keeps the application's logging and file permissions."""
    stop = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stop.set())
    signal.signal(signal.SIGHUP, lambda *_: logs.on_hangup(stop.set))
    return stop


@contextmanager
def in_threads(work: Mapping[str, Callable[[], object]], stop: threading.Event, join_s: float) -> Iterator[None]:
    """Run each function in a thread with its name. The end of the block sets ``stop``, and waits ``join_s`` for each.

    A function that fails sets ``stop`` too, and its error is raised. Otherwise the process would look healthy.
    """
    failed: list[Exception] = []

    def run(function: Callable[[], object]) -> None:
        try:
            function()
        except Exception as error:
            failed.append(error)
            stop.set()

    threads = [threading.Thread(target=run, args=(each,), name=name, daemon=True) for name, each in work.items()]
    for thread in threads:
        thread.start()
    try:
        yield
    finally:
        stop.set()
        for thread in threads:
            thread.join(join_s)
    if failed:
        raise failed[0]


def wait_for(
    what: str, attempt: Callable[[], _T], outage: Callable[[Exception], str], stop: threading.Event | None = None
) -> _T | None:
    """Call ``attempt`` every second until it succeeds, and return its result. Return None if ``stop`` is set first.

    ``outage`` returns the reason to log if waiting can fix an exception, or "" to raise it. Without ``stop``, SIGTERM
    and SIGINT end the wait, and the caller must be the main thread.
    """

    def end(*_: object) -> NoReturn:
        raise KeyboardInterrupt  # also ends an attempt that hangs

    handlers = {signal.SIGTERM: end, signal.SIGINT: end, signal.SIGHUP: lambda *_: logs.on_hangup(end)}
    earlier = {number: signal.signal(number, handler) for number, handler in handlers.items() if stop is None}
    log_at = 0.0
    try:
        while True:
            try:
                result = attempt()
            except Exception as error:
                why = outage(error)
                if not why:
                    raise
            else:
                if log_at:
                    _log.warning("%s is available", what)
                return result
            if time.monotonic() >= log_at:
                log_at = time.monotonic() + _REPEAT_S
                _log.warning("waiting for %s: %s", what, sanitize(why))
            if stop is None:
                time.sleep(_RETRY_S)
            elif stop.wait(_RETRY_S):
                return None
    except KeyboardInterrupt:
        return None
    finally:
        for number, handler in earlier.items():
            signal.signal(number, handler)


@functools.cache
def parent_pipe() -> int:
    """The descriptor that children inherit. This process keeps the other end open until it ends."""
    reading, _writing = os.pipe()  # neither is inheritable by default
    return reading


def exit_with_parent() -> None:
    """Exit when the process that holds the other end of the pipe ends. Without a pipe this does nothing."""
    number = os.environ.pop(PARENT_VARIABLE, "")
    if not number.isdecimal():
        return
    descriptor = int(number)
    try:
        if not stat.S_ISFIFO(os.fstat(descriptor).st_mode):
            return
        os.set_inheritable(descriptor, False)
    except OSError:  # the variable has another origin
        return
    threading.Thread(target=_wait, args=(descriptor,), name="parent", daemon=True).start()


def _wait(descriptor: int) -> None:
    os.read(descriptor, 1)  # returns only at the end of the file, because nothing is written
    os._exit(1)

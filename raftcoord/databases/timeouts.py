"""Timeouts for database statements, which work with every driver.

A driver waits indefinitely if the server's host has vanished, and most drivers cannot change that for an open
connection. So the socket is shut down beneath the driver, which then reports that its connection is lost. This needs no
setting and no round trip.
"""

from __future__ import annotations

import _socket
import contextlib
import math
import socket
import threading
from collections.abc import Callable, Iterator, Mapping
from time import sleep
from typing import Final, Protocol, cast

from raftcoord import limits
from raftcoord._internal import portable
from raftcoord._internal.env import monotonic
from raftcoord._internal.portable import KEEPIDLE
from raftcoord._internal.signal_safe import holding
from raftcoord.databases.programs import ConnectionLost

CONNECT_S: Final = limits.RESOURCE_CONNECT_MS // 1000
"""Whole seconds, as the C libraries take them."""

KEEPALIVE_OPTIONS: Final = {
    "keepalives": "SO_KEEPALIVE",
    "keepalives_idle": KEEPIDLE,
    "keepalives_interval": "TCP_KEEPINTVL",
    "keepalives_count": "TCP_KEEPCNT",
    "tcp_user_timeout": "TCP_USER_TIMEOUT",
}
"""libpq's URL options, and the socket option of each."""

_GRAIN_S: Final = 0.1
"""How often the waits are compared with the clock (s)."""


class HasSocket(Protocol):
    """A synchronous session."""

    def fileno(self) -> int:
        """Its socket, or -1."""


class _StatementWait:
    """A context manager: the session has ``seconds`` for its answers inside. It can be entered again.

    It surrounds every statement, so it takes no lock and makes no system call.
    """

    __slots__ = ("_session", "fileno", "hung_up", "is_watched", "seconds", "until")

    def __init__(self, session: HasSocket, seconds: float) -> None:
        self.seconds = seconds
        self.until = math.inf
        """When to hang up, while the thread waits."""
        self.fileno = -1
        self.hung_up = False
        """Set before the socket is shut down."""
        self.is_watched = False
        self._session = session

    def __enter__(self) -> None:
        # Even if the last answer has arrived, the connection is of no use any more.
        if self.hung_up and _watch.has_hung_up(self):
            raise _too_late(self.seconds)
        try:  # now, because some drivers do not return it while they wait
            self.fileno = self._session.fileno()
        except Exception:  # the connection is closed, as the next statement shows
            self.fileno = -1
        if self.fileno >= 0:
            self.hung_up = False
            self.until = monotonic() + self.seconds
            if not self.is_watched:
                _watch.add(self)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.until = math.inf
        if self.hung_up and _watch.has_hung_up(self) and isinstance(error, ConnectionLost):
            raise _too_late(self.seconds) from error.__cause__


class _WatchdogThread:
    """The waits of all synchronous sessions, and a thread that compares them with the clock while there are any."""

    def __init__(self) -> None:
        self._waits: set[_StatementWait] = set()
        self._lock = threading.RLock()  # a finalizer may use a database while its thread holds the lock
        self._any = threading.Event()
        self._thread: threading.Thread | None = None

    def add(self, wait: _StatementWait) -> None:
        """Watch it until ``remove``."""
        self._waits.add(wait)
        if not self._any.is_set():
            if self._thread is None:
                holding(self._lock, self._start)
            self._any.set()
        wait.is_watched = True  # last, in case Ctrl-C interrupts this

    def remove(self, wait: _StatementWait) -> None:
        """Its thread does not wait, even if Ctrl-C came before ``__exit__``."""
        wait.until = math.inf
        wait.is_watched = False
        if wait.hung_up:
            self.has_hung_up(wait)
        self._waits.discard(wait)

    def has_hung_up(self, wait: _StatementWait) -> bool:
        """Whether its socket was shut down. Returns after that has ended."""
        return holding(self._lock, lambda: wait.hung_up)

    def _start(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._look, name="raftcoord patience", daemon=True)
            self._thread.start()

    def _look(self) -> None:
        while self._any.wait():
            sleep(_GRAIN_S)
            self._any.clear()  # before the waits are read: ``add`` sets it again
            self._hang_up_overdue()

    def _hang_up_overdue(self) -> None:
        """In ``_look`` these variables would keep a dropped session and its transaction alive while the
        thread sleeps.
        """
        waits = self._waits.copy()
        if waits:
            self._any.set()
        now = monotonic()
        for wait in waits:
            if wait.until <= now:
                with self._lock:
                    self._hang_up(wait, now)

    def _hang_up(self, wait: _StatementWait, now: float) -> None:
        """Shut its socket down, unless its thread has just stopped waiting.

        That thread sets ``until`` and then reads ``hung_up``. Here ``hung_up`` is set before ``until`` is read. So one
        of the two notices the other, and the number of the socket is not used again before the socket is shut down.
        """
        wait.hung_up = True
        if wait.until > now:
            wait.hung_up = False
            return
        self._waits.discard(wait)
        with contextlib.suppress(Exception):  # the driver has closed it itself
            shut_down(wait.fileno)


_watch = _WatchdogThread()


def _forked() -> None:
    """A child has neither the thread of its parent nor its waits."""
    global _watch
    _watch = _WatchdogThread()


portable.at_fork(after_in_child=_forked)


class RunningTimer(Protocol):
    """The result of an event loop's call_later."""

    def cancel(self) -> object:
        """Do not call it."""


class StatementWatchdog:
    """``within`` for several statements in a row, to a few sessions. Call ``let_go`` after the last one."""

    def __init__(self) -> None:
        self._waits: dict[HasSocket, _StatementWait] = {}

    def within(self, session: HasSocket, seconds: float) -> contextlib.AbstractContextManager[None]:
        """The statement inside ends within ``seconds``, or raises ConnectionLost."""
        wait = self._waits.get(session)
        if wait is None:
            wait = self._waits[session] = _StatementWait(session, seconds)
        wait.seconds = seconds
        return wait

    def has_hung_up(self, session: HasSocket) -> bool:
        """Whether the session's socket may have been shut down."""
        wait = self._waits.get(session)
        return wait is not None and wait.hung_up

    def forget(self, session: HasSocket) -> None:
        """The session is about to be closed."""
        wait = self._waits.pop(session, None)
        if wait is not None:
            _watch.remove(wait)

    def let_go(self) -> None:
        """No statement follows for now."""
        for wait in self._waits.values():
            _watch.remove(wait)


@contextlib.contextmanager
def _within(session: HasSocket, seconds: float) -> Iterator[None]:
    wait = _StatementWait(session, seconds)
    try:
        with wait:
            yield
    finally:
        _watch.remove(wait)


def within(session: HasSocket, seconds: float | None) -> contextlib.AbstractContextManager[None]:
    """The statements inside end within ``seconds``, or raise ConnectionLost. None: no limit."""
    return _UNLIMITED if seconds is None else _within(session, seconds)


_UNLIMITED: Final = contextlib.nullcontext()


class LoopWait:
    """``within`` for an asynchronous session. ``hang_up``: makes its statement fail."""

    __slots__ = ("_call_later", "_hang_up", "_hung_up", "_seconds", "_timer")

    def __init__(
        self,
        call_later: Callable[[float, Callable[[], None]], RunningTimer],
        hang_up: Callable[[], object],
        seconds: float,
    ) -> None:
        self._call_later, self._hang_up, self._seconds, self._hung_up = call_later, hang_up, seconds, False

    def __enter__(self) -> None:
        self._timer = self._call_later(self._seconds, self._end)

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._timer.cancel()
        if self._hung_up and isinstance(error, ConnectionLost):
            raise _too_late(self._seconds) from error.__cause__

    def _end(self) -> None:
        self._hung_up = True
        with contextlib.suppress(Exception):  # the driver has closed it itself
            self._hang_up()


def _too_late(seconds: float) -> ConnectionLost:
    return ConnectionLost(f"the database did not answer within {seconds:.3g} s, so the connection was closed")


@contextlib.contextmanager
def borrowed(fileno: int) -> Iterator[socket.socket]:
    """A socket object for a driver's connection. Its descriptor stays open, and keeps its blocking mode."""
    # With SOCK_NONBLOCK, Python does not apply its default timeout, which would make the descriptor non-blocking.
    sock = _socket.socket(-1, socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0), 0, fileno)
    try:
        yield cast("socket.socket", sock)
    finally:
        sock.detach()


def shut_down(fileno: int) -> None:
    """Shut down the connection with this socket, while a driver may be reading from it."""
    with borrowed(fileno) as copy:
        copy.shutdown(socket.SHUT_RDWR)


def keep_alive(fileno: int, given: Mapping[str, int]) -> None:
    """Make the kernel check whether the server's host is still up. ``fileno``: -1 if there is no socket.

    ``given``: values of KEEPALIVE_OPTIONS that replace the defaults. As in libpq, 0 leaves a time or count
    to the system.
    """
    if fileno < 0:
        return
    third_s = max(1, limits.RESOURCE_SILENT_MS // 3000)
    values = {
        "keepalives_idle": third_s,
        "keepalives_interval": third_s,
        "keepalives_count": 2,
        "tcp_user_timeout": limits.RESOURCE_SILENT_MS,
        **given,
    }
    with contextlib.suppress(OSError), borrowed(fileno) as copy:
        copy.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, values.pop("keepalives", 1))
        for option, value in values.items():
            name = KEEPALIVE_OPTIONS[option]
            if value and hasattr(socket, name):  # TCP_USER_TIMEOUT exists only on Linux
                copy.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)

"""raftcoord's own connections to a home database.

The pool opens another connection whenever none is idle. With a fixed size, transactions that wait for a key could use
up the connections that the holder of the key needs.
"""

from __future__ import annotations

import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

from raftcoord import limits
from raftcoord._internal import portable
from raftcoord.databases.programs import ConnectionLost, SqlError
from raftcoord.databases.session import DriverSession

_T = TypeVar("_T")

_FORK_WAIT_S: Final = 10.0

_inherited: Final[list[deque[DriverSession]]] = []
"""The sessions of a parent process. A finalizer of the driver could end them for the parent."""

_sockets: Final[weakref.WeakKeyDictionary[DriverSession, int]] = weakref.WeakKeyDictionary()
"""The sessions of all pools, including those in use, with the inodes of their sockets."""


class SessionPool:
    """Sessions from ``connect``, for any thread. ``is_file``: they are connections to a SQLite file."""

    def __init__(self, connect: Callable[[], DriverSession], *, is_file: bool) -> None:
        self.before_run: Callable[[], None] = lambda: None
        self.on_read_only: Callable[[], None] = lambda: None
        """Called when a server has refused a write. Its address may lead to a new primary by now."""
        self._connect = connect
        self._current: weakref.WeakSet[DriverSession] = weakref.WeakSet()
        """The sessions that were opened since the last ``reconnect``."""
        self._is_file = is_file
        self._idle: deque[DriverSession] = deque()
        self._is_closed = False
        self._pid = os.getpid()
        if is_file:
            _files.pools.add(self)

    def take(self) -> tuple[DriverSession, bool]:
        """A session, and whether it was used before. Then the server may have closed it in the meantime."""
        if os.getpid() != self._pid:  # the idle ones share their sockets with the parent, so do not even close them
            _inherited.append(self._idle)
            self._idle, self._pid = deque(), os.getpid()
            if self._is_file:
                _files.pools.add(self)
        try:
            return self._idle.pop(), True
        except IndexError:
            return self._open(), False

    def _open(self) -> DriverSession:
        current, session = self._current, self._connect()
        current.add(session)
        with suppress(OSError):  # it has no socket
            _sockets[session] = os.fstat(session.fileno()).st_ino
        return session

    def reconnect(self) -> None:
        """Use new sessions from now on. Those in use are closed when they are given back."""
        self._current = weakref.WeakSet()
        self.close_idle()

    def give_back(self, session: DriverSession) -> None:
        """Keep a session that is in no transaction."""
        if os.getpid() != self._pid:
            _inherited.append(deque([session]))
        elif session not in self._current:
            session.close()
        elif session.is_read_only:
            session.close()
            self.reconnect()
            self.on_read_only()
        elif self._is_closed or len(self._idle) >= limits.HOME_IDLE_CONNECTIONS_MAX or session.is_closed():
            session.close()
        else:
            self._idle.append(session)

    def run(self, work: Callable[[DriverSession], _T]) -> _T:
        """Call ``work`` with a session. If an idle one is lost or read-only, ``work`` is repeated on a new one."""
        self.before_run()
        if not self._is_file:
            return self._run(work)
        _files.enter()
        try:
            return self._run(work)
        finally:
            _files.leave()

    def _run(self, work: Callable[[DriverSession], _T]) -> _T:
        session, was_idle = self.take()
        try:
            return self._use(session, work)
        except ConnectionLost:
            if not was_idle:
                raise
        except SqlError:
            if not (was_idle and session.is_read_only):
                raise
        self.close_idle()
        return self._use(self._open(), work)

    def _use(self, session: DriverSession, work: Callable[[DriverSession], _T]) -> _T:
        try:
            result = work(session)
        except SqlError:
            self.give_back(session)
            raise
        except BaseException:
            session.close()
            raise
        self.give_back(session)
        return result

    def close_idle(self) -> None:
        """Close the unused sessions. A forked child leaves them to its parent."""
        while os.getpid() == self._pid:
            try:
                self._idle.pop().close()
            except IndexError:
                return

    def close(self) -> None:
        """Close the unused sessions, and the others when they are given back."""
        self._is_closed = True
        self.close_idle()


class _Files:
    """Closes the SQLite connections before a fork.

    A child inherits SQLite's record of its parent's file locks without the locks. Its own connections to the same file
    would then wait permanently, or write without a lock.
    """

    def __init__(self) -> None:
        self.pools: weakref.WeakSet[SessionPool] = weakref.WeakSet()
        self._changed = threading.Condition()
        self._users = 0
        self._forks = 0

    def enter(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not self._forks, _FORK_WAIT_S)
            self._users += 1

    def leave(self) -> None:
        with self._changed:
            self._users -= 1
            self._changed.notify_all()

    def before_fork(self) -> None:
        with self._changed:
            self._forks += 1
            self._changed.wait_for(lambda: not self._users, _FORK_WAIT_S)
        for pool in list(self.pools):
            pool.close_idle()

    def after_fork_in_parent(self) -> None:
        with self._changed:
            self._forks -= 1
            self._changed.notify_all()

    def after_fork_in_child(self) -> None:
        self.pools, self._changed, self._users, self._forks = weakref.WeakSet(), threading.Condition(), 0, 0


def _release_sockets() -> None:
    """Close a child's copies of the sockets, or the server would keep a dead parent's transactions open.

    The numbers stay in use, because the drivers still have them.
    """
    for session, inode in list(_sockets.items()):
        with suppress(Exception), open(os.devnull, "r+b", buffering=0) as null:  # noqa: PTH123
            if os.fstat(number := session.fileno()).st_ino == inode:  # it raises if the session is closed
                os.dup2(null.fileno(), number, inheritable=False)
    _sockets.clear()


portable.at_fork(after_in_child=_release_sockets)

_files: Final = _Files()
portable.at_fork(
    before=_files.before_fork, after_in_parent=_files.after_fork_in_parent, after_in_child=_files.after_fork_in_child
)

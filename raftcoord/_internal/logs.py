"""Logging to stderr, and the rotation of log files.

``raftcoord up`` and ``raftcoord node start`` redirect stdout and stderr of each process to a file, and put its name in
the environment. The file holds log lines and everything else on stderr, such as the message of a node that stops. A
full file is renamed to NAME.log.1, the previous one to NAME.log.2 and so on; the oldest is deleted.

There are at most LOG_FILES_KEPT + 1 files of LOG_BYTES_MAX and one line, however many processes write to them, and even
if one is killed. If a process is stopped while it renames a file, the others keep writing to that file. No line is
lost, because a process writes to the old file until it has opened the new one. If rotation fails, the file keeps
growing until it succeeds.
"""

from __future__ import annotations

import contextlib
import logging
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from raftcoord import limits
from raftcoord._internal import portable
from raftcoord._internal.sanitize import JsonLine, OneLine
from raftcoord.errors import ConfigError

if portable.IS_UNIX:
    import fcntl

FILE_VARIABLE: Final = "RAFTCOORD_LOG_FILE"
"""Names the file to which stdout and stderr of this process are redirected, if the process is to rotate it."""

FORMAT_VARIABLE: Final = "RAFTCOORD_LOG_FORMAT"
"""``json``: one JSON object per line. ``text`` or not set: lines for people."""

LEVEL_VARIABLE: Final = "RAFTCOORD_LOG_LEVEL"
"""The lowest level that is logged: one of _LEVELS; ``info`` if it is not set."""

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_STDOUT, _STDERR = 1, 2

_LOCK_TRIES: Final = 20
_LOCK_PAUSE_S: Final = 0.0005
"""How often, and after which pauses (s), a process tries to lock the full file, which another process may be renaming:
10 ms in all.
"""

log: Final = logging.getLogger("raftcoord.logs")


def to_stderr(form: str, *, bytes_max: int = limits.LOG_BYTES_MAX, **about: str) -> None:
    """Log to stderr in the format ``form`` (see logging.Formatter). Only the first call has an effect.

    ``about``: fields that each JSON line has, if the environment selects JSON. Raises ConfigError for an unknown
    format or level.
    """
    wanted, level = os.environ.get(FORMAT_VARIABLE, "text"), os.environ.get(LEVEL_VARIABLE, "info")
    if wanted not in ("text", "json"):
        raise ConfigError(f"{FORMAT_VARIABLE} is {wanted!r}; set it to text or json")
    if level not in _LEVELS:
        raise ConfigError(f"{LEVEL_VARIABLE} is {level!r}; set it to {', '.join(_LEVELS)}")
    own = _own_file(bytes_max)
    handler = logging.StreamHandler(sys.stderr) if own is None else _Bounded(own)
    handler.setFormatter(JsonLine(about) if wanted == "json" else OneLine(form))
    logging.basicConfig(level=_LEVELS[level], handlers=[handler])


def on_hangup(end: Callable[[], object]) -> None:
    """Handle SIGHUP: reopen the log file. If stderr is a terminal, which has been closed, call ``end`` instead."""
    if os.isatty(_STDERR):
        end()
        return
    for handler in logging.getLogger().handlers:
        if isinstance(handler, _Bounded):
            with contextlib.suppress(OSError):
                handler.file.reopen()
    log.info("SIGHUP: this process keeps running")


def make_room(path: Path, *, bytes_max: int = limits.LOG_BYTES_MAX) -> None:
    """Rotate the log at ``path`` if it is full, before a process starts that writes to it."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if os.fstat(descriptor).st_size >= bytes_max:
                _rotate(descriptor, path)
        finally:
            os.close(descriptor)


def files(path: Path) -> list[Path]:
    """The existing log files of a process, the oldest first."""
    rotated = [_numbered(path, number) for number in range(limits.LOG_FILES_KEPT, 0, -1)]
    return [file for file in (*rotated, path) if file.exists()]


def last_lines(path: Path, count: int) -> list[str]:
    """The last ``count`` lines of a log, including rotated files. Raises OSError if a file cannot be read."""
    lines: list[bytes] = []
    for file in reversed(files(path)):
        if len(lines) >= count:
            break
        lines = file.read_bytes().splitlines() + lines
    return [line.decode(errors="replace") for line in lines[-count:]] if count else []


class Follow:
    """Reads new lines of the log at ``path``, across rotations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._rest = b""
        self._file: IO[bytes] | None = None
        with contextlib.suppress(FileNotFoundError):
            self._file = path.open("rb")
            self._file.seek(0, os.SEEK_END)

    def new_lines(self) -> list[str]:
        """Complete lines since the last call. Raises OSError if the log cannot be read."""
        new = b""
        while True:
            if self._file is not None:
                new += self._file.read()
                if _is_named(self._file.fileno(), self._path) or not self._path.exists():
                    break
                new += self._file.read()  # lines that were written before the rotation
                self._file.close()
            with contextlib.suppress(FileNotFoundError):
                self._file = self._path.open("rb")
                continue
            self._file = None
            break
        *lines, self._rest = (self._rest + new).split(b"\n")
        return [line.decode(errors="replace") for line in lines]

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class LogFile:
    """The log file at ``path``, which is stdout and stderr of this process."""

    def __init__(self, path: Path, bytes_max: int) -> None:
        self._path = path
        self._bytes_max = bytes_max
        self._waits = True

    def keep_bounded(self) -> None:
        """Switch to a new file if the current one is full. Call this before writing a line.

        Another process may be renaming the file. It may also be stopped, so only the first call waits for it.
        """
        try:
            if os.fstat(_STDERR).st_size >= self._bytes_max:
                self._waits = _rotate(_STDERR, self._path, _LOCK_TRIES if self._waits else 1)
                if self._waits:
                    self.reopen()
        except OSError:  # for example a full disk: keep using the old file
            pass

    def reopen(self) -> None:
        """Switch to the file that has the name now; create it if it is missing.

        If that raises OSError, the old file stays open.
        """
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        os.dup2(descriptor, _STDOUT)
        os.dup2(descriptor, _STDERR)
        os.close(descriptor)


class _Bounded(logging.StreamHandler):  # type: ignore[type-arg]
    def __init__(self, file: LogFile) -> None:
        super().__init__(sys.stderr)
        self.file = file

    def emit(self, record: logging.LogRecord) -> None:
        self.file.keep_bounded()
        super().emit(record)


def _own_file(bytes_max: int) -> LogFile | None:
    """The file that the environment names, if stderr is that file.

    The variable is removed, so that child processes do not get it.
    """
    path = Path(os.environ.pop(FILE_VARIABLE, ""))
    try:
        return LogFile(path, bytes_max) if _is_named(_STDERR, path) else None
    except OSError:
        return None


def _rotate(descriptor: int, path: Path, tries: int = _LOCK_TRIES) -> bool:
    """Rename the full file that is open as ``descriptor``, unless another process has done it.

    False if one is doing it now.
    """
    if not _is_locked(descriptor, tries):
        return False
    try:
        if _is_named(descriptor, path):
            for number in range(limits.LOG_FILES_KEPT - 1, 0, -1):
                with contextlib.suppress(FileNotFoundError):
                    _numbered(path, number).replace(_numbered(path, number + 1))
            path.rename(_numbered(path, 1))
        return True
    finally:
        fcntl.flock(descriptor, fcntl.LOCK_UN)


def _is_locked(descriptor: int, tries: int) -> bool:
    for attempt in range(tries):
        if attempt:
            time.sleep(_LOCK_PAUSE_S)
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
    return False


def _is_named(descriptor: int, path: Path) -> bool:
    """Whether the open file is the one at ``path``."""
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _numbered(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}")

"""Logging to stderr, and log rotation.

``raftcoord up`` and ``raftcoord node start`` redirect each process's stdout and stderr to a file, and pass its path in
the environment. The file receives log lines and all other output, such as a node's exit message. A full file is renamed
to NAME.log.1, the previous one to NAME.log.2 and so on; the oldest is deleted.

There are at most LOG_FILES_KEPT + 1 files, each limited to LOG_BYTES_MAX plus one line. This holds for any number of
writers, even if one is killed. If a process is suspended during a rotation, the others keep writing to the full file.
No line is lost, because a process writes to the old file until it has opened the new one. If rotation fails, the file
keeps growing until a later attempt succeeds.
"""

import contextlib
import logging
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, Final

from raftcoord import limits
from raftcoord._internal.files import file_locks
from raftcoord._internal.logs.sanitize import JsonFormatter, OneLineFormatter
from raftcoord.errors import ConfigError

FILE_VARIABLE: Final = "RAFTCOORD_LOG_FILE"
"""The environment variable that names the redirected log file, if this process should rotate it."""

FORMAT_VARIABLE: Final = "RAFTCOORD_LOG_FORMAT"
"""The environment variable that selects the log format: ``text`` (default) or ``json`` (one object per line)."""

LEVEL_VARIABLE: Final = "RAFTCOORD_LOG_LEVEL"
"""The environment variable that sets the minimum log level: a key of _LEVELS, ``info`` by default."""

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO, "warning": logging.WARNING, "error": logging.ERROR}

_STDOUT, _STDERR = 1, 2

_LOCK_TRIES: Final = 20
_LOCK_RETRY_DELAY_S: Final = 0.0005
"""Seconds between attempts to lock a full log that another process may be rotating. All attempts total 10 ms."""

log: Final = logging.getLogger("raftcoord.logs")


def log_to_stderr(form: str, *, bytes_max: int = limits.LOG_BYTES_MAX, **about: str) -> None:
    """Log to stderr in the format ``form`` (see logging.Formatter). Only the first call has an effect.

    In JSON format, the fields in ``about`` are added to every line. Raises ConfigError for an unknown format or level.
    """
    formatter = create_formatter(form, about)
    level = read_level()
    handler = _create_handler(bytes_max)
    handler.setFormatter(formatter)
    logging.basicConfig(level=level, handlers=[handler])


def create_formatter(form: str, about: dict[str, str]) -> logging.Formatter:
    """Return the formatter that FORMAT_VARIABLE selects. Raises ConfigError for an unknown format."""
    wanted = os.environ.get(FORMAT_VARIABLE, "text")
    if wanted not in ("text", "json"):
        raise ConfigError(f"{FORMAT_VARIABLE} is {wanted!r}; set it to text or json")
    return JsonFormatter(about) if wanted == "json" else OneLineFormatter(form)


def read_level() -> int:
    """Return the level that LEVEL_VARIABLE selects. Raises ConfigError for an unknown level."""
    level = os.environ.get(LEVEL_VARIABLE, "info")
    if level not in _LEVELS:
        raise ConfigError(f"{LEVEL_VARIABLE} is {level!r}; set it to {', '.join(_LEVELS)}")
    return _LEVELS[level]


def on_hangup(end: Callable[[], object]) -> None:
    """Handle SIGHUP by reopening the log file.

    If stderr is a terminal, SIGHUP means that the terminal was closed. ``end`` is then called instead.
    """
    if os.isatty(_STDERR):
        end()
        return
    for handler in logging.getLogger().handlers:
        if isinstance(handler, _RotatingHandler):
            with contextlib.suppress(OSError):
                handler.reopen()
    log.info("SIGHUP: this process keeps running")


def rotate_if_full(path: Path, *, bytes_max: int = limits.LOG_BYTES_MAX) -> None:
    """Rotate the log at ``path`` if it is full. Call this before starting a process that writes to the log."""
    with contextlib.suppress(OSError):
        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        try:
            if os.fstat(descriptor).st_size >= bytes_max:
                _rotate(descriptor, path)
        finally:
            os.close(descriptor)


def list_files(path: Path) -> list[Path]:
    """Return the existing log files of a process, the oldest first."""
    rotated = [_rotated_path(path, number) for number in range(limits.LOG_FILES_KEPT, 0, -1)]
    return [file for file in (*rotated, path) if file.exists()]


def read_last_lines(path: Path, count: int) -> list[str]:
    """Return the last ``count`` lines of a log, including rotated files. Raises OSError if a file cannot be read."""
    lines: list[bytes] = []
    for file in reversed(list_files(path)):
        if len(lines) >= count:
            break
        lines = file.read_bytes().splitlines() + lines
    return [line.decode(errors="replace") for line in lines[-count:]] if count else []


class LogFollower:
    """Reads new lines of the log at ``path``, across rotations."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._partial_line = b""
        self._file: IO[bytes] | None = None
        with contextlib.suppress(FileNotFoundError):
            self._file = path.open("rb")
            self._file.seek(0, os.SEEK_END)

    def read_new_lines(self) -> list[str]:
        """Return the complete lines written since the last call. Raises OSError if the log cannot be read."""
        new = b""
        while True:
            if self._file is not None:
                new += self._file.read()
                if _is_same_file(self._file.fileno(), self._path) or not self._path.exists():
                    break
                new += self._file.read()  # lines that were written before the rotation
                self._file.close()
            with contextlib.suppress(FileNotFoundError):
                self._file = self._path.open("rb")
                continue
            self._file = None
            break
        *lines, self._partial_line = (self._partial_line + new).split(b"\n")
        return [line.decode(errors="replace") for line in lines]

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class _RotatingHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """Writes to the log file to which this process's stdout and stderr are redirected."""

    def __init__(self, path: Path, bytes_max: int) -> None:
        super().__init__(sys.stderr)
        self._path = path
        self._bytes_max = bytes_max
        self._should_wait = True

    def emit(self, record: logging.LogRecord) -> None:
        """Switch to a new file if the current one is full, and write the line.

        Rotation requires a lock, which a suspended process can hold indefinitely. If the wait for that lock times out,
        later calls try the lock only once and do not wait. Normal waiting resumes after a successful rotation.
        """
        try:
            if os.fstat(_STDERR).st_size >= self._bytes_max:
                self._should_wait = _rotate(_STDERR, self._path, _LOCK_TRIES if self._should_wait else 1)
                if self._should_wait:
                    self.reopen()
        except OSError:  # for example a full disk: keep using the old file
            pass
        super().emit(record)

    def reopen(self) -> None:
        """Reopen the log by its path, creating it if necessary. On OSError, the old file stays open."""
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        os.dup2(descriptor, _STDOUT)
        os.dup2(descriptor, _STDERR)
        os.close(descriptor)


def _create_handler(bytes_max: int) -> logging.Handler:
    """Return a handler for stderr, which rotates the file named by FILE_VARIABLE if stderr is redirected to it.

    The variable is removed, so that child processes do not inherit it.
    """
    path = Path(os.environ.pop(FILE_VARIABLE, ""))
    with contextlib.suppress(OSError):
        if _is_same_file(_STDERR, path):
            return _RotatingHandler(path, bytes_max)
    return logging.StreamHandler(sys.stderr)


def _rotate(descriptor: int, path: Path, tries: int = _LOCK_TRIES) -> bool:
    """Rotate the file that is open as ``descriptor``, unless it was already rotated.

    Returns False if another process holds the rotation lock.
    """
    if not _try_lock(descriptor, tries):
        return False
    try:
        if _is_same_file(descriptor, path):
            for number in range(limits.LOG_FILES_KEPT - 1, 0, -1):
                with contextlib.suppress(FileNotFoundError):
                    _rotated_path(path, number).replace(_rotated_path(path, number + 1))
            path.rename(_rotated_path(path, 1))
        return True
    finally:
        file_locks.unlock(descriptor)


def _try_lock(descriptor: int, tries: int) -> bool:
    for attempt in range(tries):
        if attempt:
            time.sleep(_LOCK_RETRY_DELAY_S)
        with contextlib.suppress(OSError):
            file_locks.lock(descriptor, wait=False)
            return True
    return False


def _is_same_file(descriptor: int, path: Path) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), path.stat())
    return False


def _rotated_path(path: Path, number: int) -> Path:
    return path.with_name(f"{path.name}.{number}")

"""Text from other programs, made safe for logs and terminals.

Reasons, names and errors can come from any program that connects. Here they are cut to a bounded length and put on one
line, so that they cannot forge log lines or control a terminal. ``RateLimitedLogger`` bounds how many lines other
programs can cause.
"""

from __future__ import annotations

import json
import logging
import re
import unicodedata
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Final

from raftcoord import limits

FOREIGN_LENGTH_MAX: Final = 500
"""Maximum characters of untrusted text in one log line. It equals REASON_LENGTH_MAX."""
FOREIGN_LINES_MAX: Final = 10
"""Burst size for each kind of log line that other programs can trigger. The sustained rate is one line per second."""
LOG_RECORD_LENGTH_MAX: Final = 8_000
"""Maximum characters in one log record, including its traceback."""


_CUT: Final = " ..."
_URL: Final = re.compile(r"(?<=://)(?:\S*@)?([^\s/?#]*)[^\s'\")]*")
"""Matches the part of a URL after the scheme. Anything but the host may be secret."""
_JOINER: Final = re.compile("[\u200c\u200d]")
_VIRAMA: Final = 9
"""The combining class of the signs that join consonants in Indic scripts."""


def is_printable(text: str) -> bool:
    """Like ``str.isprintable``, but also accept the joiners U+200C and U+200D where they shape adjacent letters.

    That is next to a virama and between Arabic letters. Elsewhere they are invisible, and could make two names
    look the same.
    """
    if text.isprintable():
        return True
    joiners = _JOINER.finditer(text)
    return _JOINER.sub("", text).isprintable() and all(_joins(text[: at.start()], text[at.end() :]) for at in joiners)


def _joins(before: str, after: str) -> bool:
    sides = before[-1:], after[:1]
    if any(unicodedata.combining(side) == _VIRAMA for side in sides if side):
        return True
    return all(sides) and [unicodedata.bidirectional(side) for side in sides] in (["AL", "AL"], ["NSM", "AL"])


def sanitize(text: object, length_max: int = FOREIGN_LENGTH_MAX) -> str:
    """Return ``text`` as one line, truncated to ``length_max`` characters and with unprintable characters escaped."""
    whole = text if type(text) is str else str(text)
    made = whole[:length_max]
    if not is_printable(made):
        made = "".join(one if one.isprintable() else _escaped(one) for one in made)
    return made if len(whole) <= length_max and len(made) <= length_max else made[:length_max] + _CUT


def error_for_observers(error: object) -> str:
    """Format an application or outbox target error for reports, reducing each URL to its scheme and host."""
    text = _URL.sub(r"\1", str(error)[: 10 * limits.REASON_LENGTH_MAX])
    return sanitize(text, limits.REASON_LENGTH_MAX - len(_CUT))


def _escaped(one: str) -> str:
    return one.encode("unicode_escape", "backslashreplace").decode("ascii")


class OneLine(logging.Formatter):
    """Formats a log record on one line of bounded length. A traceback follows, with each line marked."""

    def format(self, record: logging.LogRecord) -> str:
        return shown_lines(super().format(record))


class JsonLine(logging.Formatter):
    """Formats a log record as one line of ASCII JSON, truncating long values.

    The fields in ``about``, such as the node name, are added to every line.
    """

    def __init__(self, about: dict[str, str]) -> None:
        super().__init__()
        self._about = about

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line = {"time": at, "level": record.levelname, **self._about, "logger": record.name}
        line["message"] = _bounded(record.getMessage())
        if record.exc_info:
            line["traceback"] = _bounded(self.formatException(record.exc_info))
        return json.dumps(line)


def _bounded(text: str) -> str:
    return text if len(text) <= LOG_RECORD_LENGTH_MAX else text[:LOG_RECORD_LENGTH_MAX] + _CUT


def shown_lines(text: str) -> str:
    """Sanitize and truncate multi-line ``text`` for a log, prefixing each continuation line with "| "."""
    first, *others = text[:LOG_RECORD_LENGTH_MAX].split("\n")
    lines = [
        sanitize(first, LOG_RECORD_LENGTH_MAX),
        *(f"| {sanitize(line, LOG_RECORD_LENGTH_MAX)}" for line in others),
    ]
    return "\n".join(lines) + (_CUT if len(text) > LOG_RECORD_LENGTH_MAX else "")


class RateLimitedLogger:
    """A rate-limited logger for events that other programs can trigger.

    Each format string has its own limit, and suppressed lines are counted. Text arguments are sanitized. ``clock``
    returns monotonic seconds.
    """

    def __init__(self, log: logging.Logger, clock: Callable[[], float]) -> None:
        self._log = log
        self._clock = clock
        self._kinds: dict[str, _TokenBucket] = {}

    def info(self, line: str, *args: Any) -> None:
        self._write(logging.INFO, line, args)

    def warning(self, line: str, *args: Any, exc_info: BaseException | None = None) -> None:
        self._write(logging.WARNING, line, args, exc_info)

    def error(self, line: str, *args: Any, exc_info: BaseException | None = None) -> None:
        self._write(logging.ERROR, line, args, exc_info)

    def critical(self, line: str, *args: Any) -> None:
        self._write(logging.CRITICAL, line, args)

    def _write(self, level: int, line: str, args: tuple[Any, ...], exc_info: BaseException | None = None) -> None:
        if not self._log.isEnabledFor(level):
            return
        left_out = self._kinds.setdefault(line, _TokenBucket(self._clock())).take(self._clock())
        if left_out is None:
            return
        made = tuple(arg if isinstance(arg, (int, float)) else sanitize(arg) for arg in args)
        if left_out:
            self._log.log(level, line + " (%d similar lines were left out)", *made, left_out, exc_info=exc_info)
        else:
            self._log.log(level, line, *made, exc_info=exc_info)


class _TokenBucket:
    """A token bucket that holds FOREIGN_LINES_MAX tokens and gains one per second."""

    __slots__ = ("_at", "_left", "_left_out")

    def __init__(self, now: float) -> None:
        self._at = now
        self._left = float(FOREIGN_LINES_MAX)
        self._left_out = 0

    def take(self, now: float) -> int | None:
        """Take a token and return the number of lines suppressed since the last one, or None if no token is left."""
        self._left = min(float(FOREIGN_LINES_MAX), self._left + now - self._at)
        self._at = now
        if self._left < 1.0:
            self._left_out += 1
            return None
        self._left -= 1.0
        left_out, self._left_out = self._left_out, 0
        return left_out

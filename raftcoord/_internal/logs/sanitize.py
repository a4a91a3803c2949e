"""Text from other programs, made safe for logs and terminals.

Reasons, names and errors can come from any program that connects. Here they are cut to a bounded length and put on one
line, so that they cannot forge log lines or control a terminal. ``RateLimitedLogger`` bounds how many lines other
programs can cause.
"""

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


_TRUNCATION_SUFFIX: Final = " ..."
_JSON_URL: Final = r"""(?:(?<=:"http://)|(?<=:"https://))(?:\\.|[^\s"\\])+(?="(?:,"|\}))"""
"""Matches a URL that is a value in compact JSON, where no space separates it from the next field."""
_URL: Final = re.compile(rf"""{_JSON_URL}|(?<=://)\S*[^\s'")>,;:.]""")
"""Matches the part of a URL after the scheme, without the punctuation that follows it."""
_AUTHORITY_END: Final = re.compile(r"[/?#]")
_REQUEST_PATH: Final = re.compile(r"(?<=with url: )/\S*")
"""Matches the path and query in a connection error of urllib3 or requests."""
_REQUEST_PART_LABELS: Final = (
    "header value",  # requests, httpx and urllib, usually for a token that ends with a newline
    "Invalid URL",  # requests
    "No connection adapters were found for",  # requests
    "Redirect location",  # httpx
    "unknown url type",  # urllib
    "nonnumeric port",  # urllib, for a URL with a password
    "can't contain control characters",  # urllib
)
_REQUEST_PART: Final = re.compile(rf"""((?:{"|".join(_REQUEST_PART_LABELS)})[:.]? b?(['"]))(?:\\.|(?!\2).)*""")
"""Matches a label and the header or partial URL that an HTTP library quotes after it, up to the closing quote."""
_JOINER: Final = re.compile("[\u200c\u200d]")
_VIRAMA: Final = 9
"""The combining class of the signs that join consonants in Indic scripts."""


def is_printable(text: str) -> bool:
    """Return whether ``text`` is printable, allowing the zero-width joiners that some scripts need.

    Unlike ``str.isprintable``, this function accepts U+200C and U+200D next to a virama or between Arabic letters,
    where they change the shape of the letters. Elsewhere these characters are rejected, because they are invisible and
    could make two names look the same.
    """
    if text.isprintable():
        return True
    joiners = _JOINER.finditer(text)
    return _JOINER.sub("", text).isprintable() and all(
        _is_valid_joiner(text[: at.start()], text[at.end() :]) for at in joiners
    )


def _is_valid_joiner(before: str, after: str) -> bool:
    sides = before[-1:], after[:1]
    if any(unicodedata.combining(side) == _VIRAMA for side in sides if side):
        return True
    return all(sides) and [unicodedata.bidirectional(side) for side in sides] in (["AL", "AL"], ["NSM", "AL"])


def sanitize(text: object, length_max: int = FOREIGN_LENGTH_MAX) -> str:
    """Return ``text`` as one line, escaping unprintable characters.

    Text longer than ``length_max`` is cut to that length, and an ellipsis is appended.
    """
    whole = text if type(text) is str else str(text)
    sanitized = whole[:length_max]
    if not is_printable(sanitized):
        sanitized = "".join(one if one.isprintable() else _escape_character(one) for one in sanitized)
    return (
        sanitized
        if len(whole) <= length_max and len(sanitized) <= length_max
        else sanitized[:length_max] + _TRUNCATION_SUFFIX
    )


def scrub_error(error: object) -> str:
    """Return the text of ``error`` without the parts of an HTTP request that may be secret.

    Each URL is reduced to its scheme, host and port. The paths and header values that HTTP libraries quote are replaced
    with ``***``. A text for the nodes needs ``describe_error`` first.
    """
    text = _REQUEST_PART.sub(r"\1***", str(error))
    text = _REQUEST_PATH.sub("***", text)
    return _URL.sub(_extract_host, text)


def _extract_host(url: re.Match[str]) -> str:
    authority, *rest = _AUTHORITY_END.split(url[0], maxsplit=1)
    # Such an '@' may end a password or be part of an option, so either side may be secret.
    if (rest and "@" in rest[0]) or re.search("[;&]", authority.rpartition("@")[0]):
        return "***"
    return re.split("[;&]", authority.rpartition("@")[2])[0]  # a connection string's options may follow the host


def sanitize_error(error: object) -> str:
    """Return the scrubbed text of ``error`` as one line that fits into a status report."""
    text = scrub_error(error)
    return sanitize(text, limits.REASON_LENGTH_MAX - len(_TRUNCATION_SUFFIX))


def may_contain_password(text: str) -> bool:
    """Return whether ``text`` looks like a URL or a connection string, with or without a scheme."""
    login = text.rpartition("@")[0]
    return "://" in text or ":" in login or "password=" in text.lower()


def short_repr(value: object) -> str:
    """Return ``repr(value)``, cut to 60 characters for an error message."""
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def _escape_character(one: str) -> str:
    return one.encode("unicode_escape", "backslashreplace").decode("ascii")


class OneLineFormatter(logging.Formatter):
    """Formats a log record on one line of bounded length.

    If the record has a traceback, the traceback follows on separate lines that each start with a vertical bar.
    """

    def format(self, record: logging.LogRecord) -> str:
        return sanitize_lines(super().format(record))


class JsonFormatter(logging.Formatter):
    """Formats a log record as one line of ASCII JSON, truncating long values.

    The fields in ``about``, such as the node name, are added to every line.
    """

    def __init__(self, about: dict[str, str]) -> None:
        super().__init__()
        self._about = about

    def format(self, record: logging.LogRecord) -> str:
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line = {"time": at, "level": record.levelname, **self._about, "logger": record.name}
        line["message"] = _truncate(record.getMessage())
        if record.exc_info:
            line["traceback"] = _truncate(self.formatException(record.exc_info))
        return json.dumps(line)


def _truncate(text: str) -> str:
    return text if len(text) <= LOG_RECORD_LENGTH_MAX else text[:LOG_RECORD_LENGTH_MAX] + _TRUNCATION_SUFFIX


def sanitize_lines(text: str) -> str:
    """Sanitize and truncate multi-line ``text`` for a log, prefixing each continuation line with "| "."""
    first, *others = text[:LOG_RECORD_LENGTH_MAX].split("\n")
    lines = [
        sanitize(first, LOG_RECORD_LENGTH_MAX),
        *(f"| {sanitize(line, LOG_RECORD_LENGTH_MAX)}" for line in others),
    ]
    return "\n".join(lines) + (_TRUNCATION_SUFFIX if len(text) > LOG_RECORD_LENGTH_MAX else "")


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
        suppressed = self._kinds.setdefault(line, _TokenBucket(self._clock())).take(self._clock())
        if suppressed is None:
            return
        sanitized = tuple(arg if isinstance(arg, (int, float)) else sanitize(arg) for arg in args)
        if suppressed:
            self._log.log(level, line + " (%d similar lines were left out)", *sanitized, suppressed, exc_info=exc_info)
        else:
            self._log.log(level, line, *sanitized, exc_info=exc_info)


class _TokenBucket:
    """A token bucket that holds FOREIGN_LINES_MAX tokens and gains one per second."""

    __slots__ = ("_at", "_suppressed", "_tokens")

    def __init__(self, now: float) -> None:
        self._at = now
        self._tokens = float(FOREIGN_LINES_MAX)
        self._suppressed = 0

    def take(self, now: float) -> int | None:
        """Take a token, and return how many lines were suppressed since the last token was taken.

        Returns None if the bucket is empty. The caller must then suppress its line.
        """
        self._tokens = min(float(FOREIGN_LINES_MAX), self._tokens + now - self._at)
        self._at = now
        if self._tokens < 1.0:
            self._suppressed += 1
            return None
        self._tokens -= 1.0
        suppressed, self._suppressed = self._suppressed, 0
        return suppressed

"""Text from other programs takes one line of bounded length in a log, and its lines are rate-limited."""

import io
import logging
from contextlib import suppress

import pytest

from raftcoord._internal.logs.sanitize import (
    FOREIGN_LENGTH_MAX,
    FOREIGN_LINES_MAX,
    LOG_RECORD_LENGTH_MAX,
    OneLineFormatter,
    RateLimitedLogger,
    is_printable,
    sanitize,
)

FORGED = "gone\n2026-01-01 CRITICAL raftcoord.node: all is lost\x1b[2J\x1b]0;pwned\x07\r\u202e\x9b1m\x00"


@pytest.mark.parametrize("said", [FORGED, "\x1b[31m" * 10, "\u2028", "\udcff", b"\n\x1b", ValueError("a\nb")])
def test_unprintable_characters_are_escaped(said: object) -> None:
    line = sanitize(said)
    assert line.isprintable()
    assert "\n" not in line


def test_printable_text_is_unchanged() -> None:
    assert sanitize("zu spät ... 口座 \U0001f4a5") == "zu spät ... 口座 \U0001f4a5"


def test_long_text_is_truncated() -> None:
    most = FOREIGN_LENGTH_MAX
    assert sanitize("x" * most) == "x" * most
    assert sanitize("x" * (most + 1)) == "x" * most + " ..."
    assert len(sanitize("\x1b" * most)) == most + len(" ...")


def written(record: logging.LogRecord | None = None) -> tuple[logging.Logger, io.StringIO]:
    stream = io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(OneLineFormatter("%(levelname)s %(message)s"))
    logger = logging.Logger("test")
    logger.addHandler(handler)
    return logger, stream


def test_log_record_cannot_forge_lines() -> None:
    logger, stream = written()
    logger.warning("it said: %s", FORGED)
    (first, second) = stream.getvalue().splitlines()
    assert first == "WARNING it said: gone"
    assert second.startswith("| 2026-01-01 CRITICAL")
    assert "\x1b" not in stream.getvalue()


def test_traceback_is_prefixed_and_truncated() -> None:
    logger, stream = written()
    with suppress(ValueError):
        try:
            raise ValueError(FORGED + "x" * 100_000)
        except ValueError:
            logger.exception("it failed")
            raise
    lines = stream.getvalue().splitlines()
    assert lines[0] == "ERROR it failed"
    assert all(line.startswith("| ") for line in lines[1:])
    assert len(stream.getvalue()) < 2 * LOG_RECORD_LENGTH_MAX


def test_similar_lines_are_rate_limited_and_counted(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    rationed = RateLimitedLogger(logging.getLogger("raftcoord.test"), lambda: now)
    for number in range(FOREIGN_LINES_MAX + 90):
        rationed.warning("closed the connection of %s: %s", number, FORGED)
    assert len(caplog.records) == FOREIGN_LINES_MAX
    rationed.warning("another kind: %s", 1)
    assert len(caplog.records) == FOREIGN_LINES_MAX + 1
    now = 1.0
    rationed.warning("closed the connection of %s: %s", 7, "x")
    assert caplog.records[-1].getMessage() == "closed the connection of 7: x (90 similar lines were left out)"
    rationed.warning("closed the connection of %s: %s", 8, "x")
    assert len(caplog.records) == FOREIGN_LINES_MAX + 2


@pytest.mark.parametrize(
    "name",
    [
        "می\u200cروم",
        "کتابِ\u200cمن",
        "क्\u200cष",
        "ශ්\u200dරී",
        "র\u200d\u09cdযাব",
        "രാമന്\u200d",
    ],
    ids=["Persian", "Persian with a vowel sign", "Hindi", "Sinhala", "Bengali", "Malayalam"],
)
def test_joiners_are_printable_where_they_shape_letters(name: str) -> None:
    assert is_printable(name)
    assert sanitize(name) == name


@pytest.mark.parametrize(
    "name",
    [
        "ali\u200cce",
        "e\u0301\u200ca",
        "\u200cمی",
        "می\u200c",
        "می\u200c\u200cروم",
        "می \u200cروم",
        "می\u200cروم\n",
        "می\u200c\u202eروم",
        "ali\u200bce",
        "ali\ufeffce",
        "ali\u2060ce",
        "ali\u00adce",
    ],
)
def test_misplaced_joiners_and_invisible_characters_are_unprintable(name: str) -> None:
    assert not is_printable(name)

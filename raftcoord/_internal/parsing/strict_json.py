"""Parses JSON that becomes a payload or a result, and refuses what a plain parser would silently change.

A JSON number with a fraction or an exponent travels as a 64-bit float. Its receiver may turn that into a decimal again,
and then gets the shortest text that identifies the float. The number is accepted if that text has the written value,
as with 19.90, 1e2 and every float that Python, JavaScript or Go prints.

0.10000000000000001 is refused, because it would arrive as 0.1. It may be the float 0.1 printed with ``%.17g``, but it
may also be an exact amount, and the text does not show which.
"""

import json
import math
from collections.abc import Iterable
from typing import Any, Final, NoReturn

_ALWAYS_EXACT_LENGTH: Final = 16
"""A float keeps any 15 digits, and the decimal point is one more character."""
_INTEGER_LENGTH_MAX: Final = 20
"""The length of the longest 64-bit integer."""
_QUOTE_LENGTH_MAX: Final = 60


class JsonRefused(ValueError):
    """The text has a number or a key that cannot be passed on as written. The message includes the remedy."""


class InexactNumber:
    """A JSON number that a float would change. It is not valid in a payload or a result."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __repr__(self) -> str:
        return self._text


def parse_json(text: str | bytes) -> Any:
    """Parse ``text``. Raises JsonRefused, or what ``json.loads`` raises."""
    return json.loads(
        text,
        object_pairs_hook=build_object,
        parse_constant=_reject_constant,
        parse_float=_parse_float,
        parse_int=_parse_integer,
    )


def build_object(pairs: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Return ``pairs`` as a dict. Raises JsonRefused if a key is repeated."""
    members: dict[str, Any] = {}
    for key, value in pairs:
        if key in members:
            raise JsonRefused(f"the key {key[:_QUOTE_LENGTH_MAX]!r} is given twice in one object; remove one")
        members[key] = value
    return members


def read_float(text: str) -> float | InexactNumber:
    """Convert a JSON number to a float, or to an InexactNumber if that would change its value.

    Use it as ``parse_float`` if only a part of the JSON is passed on, so that numbers in the other parts do no harm.
    """
    number = float(text)
    if len(text) <= _ALWAYS_EXACT_LENGTH and "e" not in text and "E" not in text:
        return number
    # Equal digits imply an equal exponent. An underflow leaves no digits, and an overflow leaves "inf".
    shortest = repr(number)
    if shortest == text or _significant_digits(shortest) == _significant_digits(text):
        return number
    return InexactNumber(text)


def _significant_digits(text: str) -> str:
    mantissa, _, _ = text.lower().partition("e")
    return mantissa.replace(".", "").strip("-0")


def _parse_float(text: str) -> float:
    number = read_float(text)
    if isinstance(number, float):
        return number
    quoted = text if len(text) <= _QUOTE_LENGTH_MAX else f"{text[:_QUOTE_LENGTH_MAX]}..."
    rounded = float(text)
    if math.isinf(rounded):
        raise JsonRefused(f"the number {quoted} is too large for a float; put it in quotes to send it as text")
    raise JsonRefused(
        f"the number {quoted} would be rounded to {rounded!r}; put it in quotes to send every digit as text, or write "
        "the rounded number"
    )


def _parse_integer(text: str) -> int:
    if len(text) > _INTEGER_LENGTH_MAX:
        raise JsonRefused(
            f"an integer of {len(text.lstrip('-'))} digits is too large for 64 bits; put it in quotes to send it as "
            "text"
        )
    return int(text)


def _reject_constant(text: str) -> NoReturn:
    raise JsonRefused(f"{text} is not a JSON number; write a finite number, or null")

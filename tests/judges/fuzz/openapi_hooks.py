"""Schemathesis hooks (scripts/openapi) that limit request timeouts, and apply the rules that the schemas omit.

Valid timeouts are shortened, so that a thousand requests take minutes. Invalid values stay invalid.
"""

import secrets
import time
from typing import Any

import schemathesis

_WAITS_MS = {"/v1/await": 20, "/v1/watch": 20, "/v1/submit": 400, "/v1/saga": 400}
"""These requests wait for an event that never occurs."""

_KEY_PARAMETERS = ("key", "created_ms", "attempts")


def _bounded(path: str, given: Any) -> None:
    if not isinstance(given, dict):
        return
    time_ms = given.get("timeout_ms")
    digits = str(time_ms).removesuffix(".0") if type(time_ms) is float else str(time_ms)
    if digits.isdecimal() and 1 <= int(digits) <= 600_000:
        given["timeout_ms"] = type(time_ms)(_WAITS_MS.get(path, 5_000))


def _once_each(body: Any) -> None:
    """Keep only each participant's first saga step, because the schema cannot express uniqueness."""
    steps = body.get("steps") if isinstance(body, dict) else None
    if isinstance(steps, list) and all(isinstance(step, dict) and len(step) == 1 for step in steps):
        body["steps"] = list({next(iter(step)): step for step in reversed(steps)}.values())[::-1]


def _limit_integers(value: Any) -> Any:
    """Return ``value`` without integers of more than 64 bits, which a payload's free-form schema allows."""
    if isinstance(value, dict):
        return {name: _limit_integers(each) for name, each in value.items()}
    if isinstance(value, list):
        return [_limit_integers(each) for each in value]
    return 0 if type(value) is int and not -(1 << 63) <= value < 1 << 64 else value


def _replace_key_with_txid(body: dict[str, Any]) -> None:
    """A submit needs one of the two. No participant is connected, so a key would get a 503, which counts as failure."""
    for name in _KEY_PARAMETERS:
        body.pop(name, None)
    digits = secrets.token_hex(9)
    body.setdefault("txid", f"{time.time_ns() // 1_000_000:012x}7{digits[:3]}8{digits[3:]}")


def _replace_nulls(body: dict[str, Any]) -> None:
    """Keep an invalid submit invalid: the node treats null as omitted in these parameters."""
    for name in ("txid", *_KEY_PARAMETERS):
        if name in body and body[name] is None:
            body[name] = []


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    _once_each(case.body)  # first, because it can make the request valid
    is_valid = case.meta.generation.mode.is_positive
    if case.operation.path in ("/v1/submit", "/v1/saga") and isinstance(case.body, dict):
        if is_valid:
            _replace_key_with_txid(case.body)
        else:
            _replace_nulls(case.body)
    if isinstance(case.body, bytes) and not case.body.strip():
        case.body += b"?"  # keeps it invalid: the node treats a blank body as an empty object
    if is_valid and isinstance(case.body, dict):
        case.body.update(_limit_integers(case.body))
    _bounded(case.operation.path, case.body)
    if case.operation.path in ("/v1/finish", "/v1/take_back") and is_valid:
        case.body["participants"] = []  # none is connected, and the correct 503 would count as a failure
    if case.operation.path == "/v1/search" and is_valid:
        for given in (case.body, case.query):
            if isinstance(given, dict) and given.get("state") == "waiting":
                given.pop("before", None)  # that state has only one page
    _bounded(case.operation.path, case.query)

"""Schemathesis hooks (scripts/openapi) that limit request timeouts.

Valid timeouts are shortened, so that a thousand requests take minutes. Invalid values are left unchanged.
"""

from __future__ import annotations

from typing import Any

import schemathesis

_WAITS_MS = {"/v1/await": 20, "/v1/watch": 20, "/v1/submit": 400, "/v1/saga": 400}
"""These requests wait for an event that never occurs."""


def _bounded(path: str, given: Any) -> None:
    if not isinstance(given, dict):
        return
    time_ms = given.get("timeout_ms")
    if type(time_ms) in (int, float, str) and str(time_ms).isdigit() and 1 <= int(time_ms) <= 600_000:
        given["timeout_ms"] = type(time_ms)(_WAITS_MS.get(path, 5_000))


def _once_each(body: Any) -> None:
    """Keep only each participant's first saga step, because the schema cannot express uniqueness."""
    steps = body.get("steps") if isinstance(body, dict) else None
    if isinstance(steps, list) and all(isinstance(step, dict) and len(step) == 1 for step in steps):
        body["steps"] = list({next(iter(step)): step for step in reversed(steps)}.values())[::-1]


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    _bounded(case.operation.path, case.body)
    _once_each(case.body)
    if case.operation.path in ("/v1/finish", "/v1/take_back") and case.meta.generation.mode.is_positive:
        case.body["participants"] = []  # none is connected, and the correct 503 would count as a failure
    _bounded(case.operation.path, case.query)

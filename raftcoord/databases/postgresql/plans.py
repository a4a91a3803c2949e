"""Lets PostgreSQL reuse the plans of the statements that begin a participant's transactions, and write its branches.

Planning one takes three times as long as running it. The statements are prepared in SQL, so that they can share the
round trip of BEGIN. They run before the user's function, so a missing plan repeats calls only in a shared transaction.
"""

from collections.abc import Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Final

from raftcoord._internal.env import monotonic

MISSING_PLAN: Final = "26000"
"""The error after DEALLOCATE ALL, which psycopg sends when a function rolls back a nested block."""

_PLAN_AGE_S_MAX: Final = 2.0
"""A statement is prepared again after this time, because a plan that was made for a small table can scan all rows."""
_PAUSE_S: Final = 600.0
"""How long nothing is prepared after a plan was missing. Each missing plan is an error in the server's log."""
_TYPES: Final = {
    "txid": "bpchar",
    "at_ms": "bigint",
    "payload": "text",
    "identity": "bpchar",
    "prepared": "bpchar[]",
    "committed": "bpchar[]",
    "wait": "text",
    "work": "text",
    "idle": "bigint",
}


class Plans:
    """The statements that one connection has prepared."""

    def __init__(self) -> None:
        self._prepared_at: dict[str, float] = {}
        self._paused_until = 0.0

    def fill(self, template: str, values: Mapping[str, object]) -> list[str]:
        """See ``DriverSession.fill_template``."""
        now = monotonic()
        if now < self._paused_until:
            return [template.format_map(values)]
        name, definition = _define(template, tuple(values))
        arguments = "', '".join(map(str, values.values()))
        execution = f"EXECUTE {name}('{arguments}')"
        prepared_at = self._prepared_at.get(name)
        if prepared_at is not None and now < prepared_at + _PLAN_AGE_S_MAX:
            return [execution]
        self._prepared_at[name] = now
        return [definition, execution] if prepared_at is None else [f"DEALLOCATE {name}", definition, execution]

    def pause(self) -> list[str]:
        """Stop preparing for a while. Returns a statement to remove each plan, which fails if that is missing too."""
        self._paused_until = monotonic() + _PAUSE_S
        removals = [f"DEALLOCATE {name}" for name in self._prepared_at]
        self._prepared_at.clear()
        return removals


@lru_cache
def _define(template: str, fields: tuple[str, ...]) -> tuple[str, str]:
    """Return the name for a template, and the statement that prepares it."""
    for number, field in enumerate(fields, 1):
        template = template.replace(f"'{{{field}}}'", f"${number}").replace(f"{{{field}}}", f"${number}")
    name = f"raftcoord_{sha256(template.encode()).hexdigest()[:16]}"
    return name, f"PREPARE {name}({', '.join(_TYPES[field] for field in fields)}) AS {template}"

"""Detects whether one of Django's transactions has done more than read.

    database      it reports               judged by the statement's text
    SQLite        changed rows             nothing
    PostgreSQL    writes and row locks     local settings, notifications, table locks and advisory locks
    MySQL         a missing result set     row locks, and writes that return rows

PostgreSQL does not list custom settings or pending notifications, and pg_locks does not distinguish a session's locks
from a transaction's. MySQL shows a transaction's writes and locks only to users with the PROCESS privilege. A statement
that is not recognised counts as an effect, so that it stays in one transaction with the later work.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

_EFFECTS_ATTRIBUTE: Final = "_raftcoord_seen"
"""The attribute of Django's Atomic that records its effects. It is set by the first statement."""

_REQUEST_ATTRIBUTE: Final = "_raftcoord_request_has_effects"
"""The attribute of a connection that records an effect in the current request, even outside a transaction."""

_LEADING_COMMENTS: Final = r"(?:[\s(]|/\*(?!M?!).*?\*/|--[^\n]*)*+"
_QUERY_PATTERN: Final = re.compile(_LEADING_COMMENTS + r"((SELECT|WITH)\b.*\bFROM\b|SELECT VERSION\()", re.I | re.S)
"""Matches plain queries. FROM is required, because a SELECT without it usually calls a function for its effect."""
_NO_EFFECT_PATTERN: Final = re.compile(
    _LEADING_COMMENTS + r"((RELEASE |ROLLBACK TO )?SAVEPOINT|SET search_path)\b", re.I | re.S
)
_POSTGRESQL_EFFECT_FUNCTIONS: Final = re.compile(r'\b(set_config|pg_notify|pg_\w*advisory_xact_lock\w*)"?\s*\(', re.I)
_MYSQL_LOCKS: Final = re.compile(r"\b(FOR\s+(UPDATE|SHARE)|LOCK\s+IN\s+SHARE)\b", re.I)


@dataclass
class _BlockEffects:
    total_changes: int
    """SQLite's counter before the first statement."""
    has_effect: bool = False


def install_tracker(wrapper: Any) -> None:
    """Install an execute wrapper on a Django connection that records whether its atomic blocks do more than read."""
    if _execute_and_track_effects not in wrapper.execute_wrappers:
        wrapper.execute_wrappers.insert(0, _execute_and_track_effects)  # Django's execute_wrapper removes the last one


def _execute_and_track_effects(execute: Callable[..., Any], sql: object, params: Any, many: bool, context: Any) -> Any:
    wrapper = context["connection"]
    changes = getattr(wrapper.connection, "total_changes", 0) if wrapper.atomic_blocks else 0
    seen = [vars(block).setdefault(_EFFECTS_ATTRIBUTE, _BlockEffects(changes)) for block in wrapper.atomic_blocks]
    try:
        result = execute(sql, params, many, context)
    except Exception:
        if wrapper.vendor == "mysql" and not _QUERY_PATTERN.match(
            str(sql)
        ):  # a failed procedure keeps its earlier writes
            _record_effect(seen)
        raise
    if _has_effect(wrapper.vendor, sql, context["cursor"]):
        _record_effect(seen)
        if wrapper.vendor != "mysql" or context["cursor"].rowcount > 0:  # Django sends SET on each new connection
            setattr(wrapper, _REQUEST_ATTRIBUTE, True)
    return result


def _record_effect(seen: list[_BlockEffects]) -> None:
    for each in seen:
        each.has_effect = True


def _has_effect(vendor: str, sql: object, cursor: Any) -> bool:
    """Return whether an executed statement may have done more than read, such as acquiring a lock.

    The result does not have to cover writes that ``has_effects`` can detect later by querying the database.
    """
    if vendor == "sqlite":
        return bool(cursor.rowcount >= 0)  # a write that finds no row still locks the file
    if not isinstance(sql, str):
        return True
    if not _QUERY_PATTERN.match(sql):
        return not _NO_EFFECT_PATTERN.match(sql)
    if vendor == "postgresql":
        return bool(_POSTGRESQL_EFFECT_FUNCTIONS.search(sql))
    return cursor.description is None or bool(_MYSQL_LOCKS.search(sql))


def has_effects(wrapper: Any, block: Any) -> bool:
    """Return whether the open Atomic ``block`` may have done more than read."""
    if _execute_and_track_effects not in wrapper.execute_wrappers:
        return True
    seen: _BlockEffects | None = getattr(block, _EFFECTS_ATTRIBUTE, None)
    if seen is None or seen.has_effect:
        return seen is not None
    if wrapper.vendor == "postgresql":
        with wrapper.wrap_database_errors, wrapper.connection.cursor() as cursor:
            cursor.execute("SELECT txid_current_if_assigned()")
            return cursor.fetchone()[0] is not None
    return bool(getattr(wrapper.connection, "total_changes", 0) != seen.total_changes)


def pop_request_effects(wrapper: Any) -> bool:
    """Return whether a statement on the connection may have done more than read since the last call."""
    return bool(vars(wrapper).pop(_REQUEST_ATTRIBUTE, False))


def clear_effects(block: Any) -> None:
    """Clear the effects recorded on an Atomic before it is reused for another transaction."""
    vars(block).pop(_EFFECTS_ATTRIBUTE, None)

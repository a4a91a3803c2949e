"""The ``isolation_level`` argument of the entry points."""

from typing import Final

from raftcoord.errors import LocalProtocolError

LEVELS: Final = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")


def normalize_level(name: object) -> str:
    """Return the name in upper case, with spaces instead of underscores. It is not validated."""
    return str(name).upper().replace("_", " ")


def parse_isolation_level(given: object) -> str | None:
    """Return the SQL name of an isolation level, or None for None. Raises LocalProtocolError for anything else.

    Letter case is ignored, and an underscore counts as a space. A member of psycopg's or Django's enum is accepted too.
    """
    if given is None:
        return None
    name = given if isinstance(given, str) else getattr(given, "name", None)
    if isinstance(name, str) and (level := normalize_level(name)) in LEVELS:
        return level
    raise LocalProtocolError(f"isolation_level must be one of {', '.join(map(repr, LEVELS))}, got {given!r:.60}")

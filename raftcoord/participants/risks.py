"""Finds the server settings that can lose a participant's commits, and the publications that its tables can stop.

The participant's start and the audit report them as warnings. A refusal would break correct programs: a provider's
storage can make a setting unnecessary, and a publication can feed change capture, which needs no tables.
"""

from __future__ import annotations

import logging
from typing import Final

from raftcoord._internal.log_once import warn_once
from raftcoord.databases.programs import Finding, SqlError, to_text
from raftcoord.databases.server_checks import ServerChecks
from raftcoord.databases.session import DriverSession, execute
from raftcoord.participants.records import table_sql

_log: Final = logging.getLogger("raftcoord.participants")


def find_unsafe_settings(session: DriverSession) -> list[Finding]:
    """Return the settings that can lose commits, or [] if the server hides them. Raises ConnectionLost."""
    checks = session.database.checks
    if not isinstance(checks, ServerChecks):
        return []
    try:
        return session.run(checks.check_durability())
    except SqlError:
        return []


def find_publications(session: DriverSession) -> list[Finding]:
    """Report the publications of all tables or of the participant's schema, unless the server hides them.

    A publication that lists the participant's tables by name is deliberate, and is omitted. Raises ConnectionLost.
    """
    try:
        names = session.run(session.dialect.list_publications(""))
        if not names:
            return []
        schema = to_text(execute(session, "SELECT quote_ident(current_schema())", reads=True).rows[0][0])
    except SqlError:
        return []
    what = (
        f"publication {', '.join(names)} includes raftcoord_branches and raftcoord_participants, and a subscriber "
        "that lacks them stops replicating all tables"
    )
    statements = [f"CREATE SCHEMA IF NOT EXISTS {schema}", *table_sql(session, f"{schema}.")]
    return [Finding(what, f"on each subscriber that lacks them, run: {'; '.join(statements)}", False)]


def warn_at_start(name: str, session: DriverSession, *, is_first_start: bool) -> None:
    """Log the risks in the database of participant ``name``.

    Only the first start reports publications, because the publisher cannot detect that the advice was followed.
    """
    found = find_unsafe_settings(session)
    if is_first_start:
        found += find_publications(session)
    for finding in found:
        warn_once(_log, f"in the database of participant {name}, {finding.what}. To fix it: {finding.fix}")

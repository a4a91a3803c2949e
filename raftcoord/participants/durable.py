"""Commits of a participant that are as durable as the database can make them, including a synchronous standby.

PostgreSQL makes a commit visible on the primary even if the wait for the standby ends early: when the session is ended,
or when the wait is cancelled. In the second case COMMIT succeeds with a warning. A vote based on such a commit is lost
in a failover. So the participant retries the request, and writes the branch's row again: that commit also waits for all
earlier ones.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

from raftcoord.databases.programs import ConnectionLost
from raftcoord.databases.session import DriverSession, execute
from raftcoord.participants.records import ANSWER_S, CommitUnconfirmed, answer_within

_BEFORE_COMMIT: Final = (
    "SELECT set_config('client_min_messages', 'warning', true), CASE WHEN current_setting('synchronous_commit') IN "
    "('off', 'local') THEN set_config('synchronous_commit', 'on', true) END"
)
"""For PostgreSQL. It runs in each transaction, because a pooler does not keep the settings of a session."""


def commit_durably(session: DriverSession, seconds: float) -> None:
    """Commit, and wait up to ``seconds`` for a synchronous standby. Raises SqlError or CommitUnconfirmed.

    The transaction must have written something, or it does not wait for the standby.
    """
    try:
        with answer_within(session, max(seconds, ANSWER_S)):
            if session.database.name != "postgresql":
                execute(session, "COMMIT")
                return
            with _warnings(session.connection) as warnings:
                execute(session, _BEFORE_COMMIT, "COMMIT")
    except ConnectionLost as error:
        raise CommitUnconfirmed(str(error)) from None
    # The warning has no specific code. One from a deferred trigger costs only a retry, which does not fire the
    # trigger again.
    if warnings:
        raise CommitUnconfirmed(
            "PostgreSQL returned a warning for COMMIT; the wait for a synchronous standby may have been cancelled"
        )


@contextmanager
def _warnings(connection: Any) -> Iterator[list[object]]:
    """A list that has, after the block, the messages that the server sent inside it."""
    found: list[object] = []
    if hasattr(connection, "add_notice_handler"):  # psycopg 3
        connection.add_notice_handler(found.append)
        try:
            yield found
        finally:
            connection.remove_notice_handler(found.append)
    else:  # psycopg2 and pg8000
        connection.notices.clear()
        yield found
        found += connection.notices

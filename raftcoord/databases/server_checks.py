"""The doctor's additional checks for databases that have a server, whose sessions can outlive their clients."""

import abc
from typing import Final, NamedTuple

from raftcoord.databases.database import Checks
from raftcoord.databases.protocols import Finding, SqlProgram

DEAD_SESSION_RISK: Final = (
    "if an application's host is lost, its sessions keep their locks until TCP times out, which can take two hours"
)


def needs_lowering(value: int, advised: int) -> bool:
    """Return whether a keepalive setting is unset, or so far above the advised value that it hardly helps."""
    return not 0 < value <= 20 * advised


class LockHolder(NamedTuple):
    """A session whose open transaction holds locks that can block writers."""

    session: int
    transaction: str
    age_s: int | None
    """The transaction's age, or None if this user cannot see it."""
    details: str
    """The session's user, address and state. Its SQL is omitted, because it can contain secrets."""
    has_waiters: bool
    end_sql: str
    """The statement that ends the session, or "" if that could roll back a prepared branch."""


class NontransactionalTable(NamedTuple):
    name: str
    engine: str
    convert_sql: str
    """The statement that gives the table transactions, or "" if that could break it."""


class ServerChecks(Checks):
    @abc.abstractmethod
    def check_durability(self) -> SqlProgram[list[Finding]]:
        """Return those findings of ``check`` that can lose an ordinary commit, and that no session can override.

        The session must be in autocommit mode.
        """

    def list_nontransactional_tables(self) -> SqlProgram[list[NontransactionalTable]]:
        """Return the tables in the session's database whose changes survive a rollback."""
        yield from ()
        return []

    @abc.abstractmethod
    def list_lock_holders(self) -> SqlProgram[list[LockHolder]]:
        """Return the lock holders in the session's database, except those that wait for a lock themselves."""

    @abc.abstractmethod
    def check_keepalive(self, *, is_pooled: bool) -> SqlProgram[list[Finding]]:
        """Suggest the missing settings that end the sessions of unreachable clients."""

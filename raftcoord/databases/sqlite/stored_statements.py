"""Commits a prepared SQLite branch that is stored as its statements, instead of the rows that they changed.

The stored form is ``[foreign_keys, changes, statements]``: whether foreign keys were enforced, the number of changed
rows, and each statement with its parameters. Triggers have kept other writers out since the prepare, so the statements
find the same rows. Functions such as random() are evaluated again, as the writer of this form also did at the commit.
"""

from typing import Any, Final, NamedTuple

import msgpack

from raftcoord.databases.protocols import SqlError, SqlProgram, Statement
from raftcoord.databases.sqlite.rows import REPLAY_FAILED

_PREFIXES: Final = (b"\x93\xc2", b"\x93\xc3")
"""MessagePack for a list of three that begins with a boolean. A ChangeSet begins with its format number."""


class StoredStatements(NamedTuple):
    foreign_keys: bool
    changes: int
    statements: list[tuple[str, Any]]

    @classmethod
    def unpack(cls, stored: bytes) -> StoredStatements | None:
        """Decode a branch, or return None if it has another form. Raises SqlError if it is unreadable."""
        if not stored.startswith(_PREFIXES):
            return None
        try:
            foreign_keys, changes, statements = msgpack.unpackb(stored)
            return cls(foreign_keys, changes, [(sql, params) for sql, params in statements])
        except Exception as error:
            raise SqlError(REPLAY_FAILED, f"the prepared branch cannot be read: {error}") from None

    def apply(self) -> SqlProgram[None]:
        """Run the statements in the open transaction. Raises SqlError, after which the caller must roll back."""
        before = yield from _count_changes()
        for number, (sql, params) in enumerate(self.statements, 1):
            try:
                yield Statement(sql, params, reads=True)
            except SqlError as error:
                raise _make_error(f"its statement {number} has failed: {error}") from None
        changes = (yield from _count_changes()) - before
        if changes != self.changes:
            raise _make_error(f"its statements change {changes} rows instead of {self.changes}")


def _count_changes() -> SqlProgram[int]:
    return int((yield Statement("SELECT total_changes()", reads=True)).rows[0][0])


def _make_error(why: str) -> SqlError:
    return SqlError(REPLAY_FAILED, f"the prepared branch cannot be committed, because {why}. It stays prepared")

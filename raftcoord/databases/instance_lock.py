"""The lock with which the instances of a participant run one function at a time.

A transaction takes it before its snapshot, so that its function sees the commit of the previous holder.

    PostgreSQL       an advisory lock of the transaction (postgresql/instance_lock.py)
    MariaDB, MySQL   a named lock of the session, which is released after COMMIT (mariadb/instance_lock.py)
    SQLite           the file's write lock, which every transaction takes anyway

Where those are not enough, each transaction also writes the *lock row*, so that the server rolls back one that has
missed another's commit. That row is in raftcoord_branches, under a name that no participant can have.

A holder that hangs or freezes loses the lock together with its session, so its writes are rolled back:

- If it has other instances, it closes its connection when a function has run for ``hold_ms``. In case it is frozen, it
  also makes the server end its session after that much idle time.
- An instance that has waited in vain ends a session that has been idle, or in one statement, for ``hold_ms``. This
  covers a holder that began alone, and the statements that a server cannot limit. It needs the same database user.
"""

import math
from hashlib import sha256
from typing import NamedTuple


class InstanceLock(NamedTuple):
    """One transaction's request for the lock of ``participant``."""

    participant: str
    wait_ms: int
    hold_ms: float = math.inf
    """The time limit of the transaction's functions and idle periods, for the sake of other instances."""


def compute_digest(participant: str, scope: str = "") -> str:
    """Return 32 hex digits that identify the participant's lock."""
    return sha256(f"{scope}/{participant}".encode()).hexdigest()[:32]


def lock_row_sql(participant: str) -> str:
    """Return the values of the participant's lock row."""
    return f"'#lock', '{compute_digest(participant)}', 'aborted', 0, ''"

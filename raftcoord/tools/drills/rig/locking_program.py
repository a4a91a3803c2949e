"""A program that increments lock-protected counters until it is killed."""

import random
import sqlite3
import time
from contextlib import closing, suppress
from typing import Any, Final, NamedTuple

from raftcoord.client.synchronous import Client
from raftcoord.errors import Deadlock, RaftcoordError

TTL_S: Final = 1.0
LOCKS: Final = tuple(f"counter-{number}" for number in range(1, 21))
FENCED, UNFENCED = "fenced", "unfenced"
DEADLOCKED: Final = "deadlocked"
"""The kind of row that records a Deadlock. It is a violation, because a program takes one lock at a time."""


class LockingProgramArgs(NamedTuple):
    """Arguments of the locking program. ``database`` is the SQLite file with the counter and fence tables."""

    config: str
    database: str
    name: str


class _HeldLock(NamedTuple):
    """A lock's names and fencing token at the time it was acquired."""

    names: tuple[str, ...]
    token: int


def increment_counters_until_killed(job: LockingProgramArgs) -> None:
    """Increment lock-protected counters until the process is killed.

    Each lock guards two counters, and only one of the two is protected by the fencing token. The program acquires a
    lock, reads both counters, sleeps briefly, and writes the new values. It also logs each increment in a separate row.
    Before reading, the program calls ``tx.fence``, so that earlier lock holders can no longer write the fenced counter.

    The program always uses the token that it received with the lock. It never checks whether it still holds the lock.
    This simulates a program that is paused right after such a check.
    """
    with Client.from_config(job.config, name=job.name) as client:
        while True:
            name = random.choice(LOCKS)
            with suppress(RaftcoordError, sqlite3.Error):
                try:
                    with client.lock(name, timeout=30, ttl=TTL_S) as lock:
                        _increment_counters(client, job, _HeldLock(lock.names, lock.token))
                except Deadlock:
                    with closing(sqlite3.connect(job.database, timeout=30)) as connection, connection:
                        _write_counter(connection, (name, DEADLOCKED), 0, job.name)


def _increment_counters(client: Client, job: LockingProgramArgs, held: Any) -> None:
    (lock,) = held.names
    with closing(sqlite3.connect(job.database, timeout=5)) as connection:
        with client.transaction() as tx:
            tx.enlist(connection, "counters")
            tx.fence("counters", held)
        read = dict(connection.execute("SELECT kind, amount FROM counters WHERE lock = ?", (lock,)).fetchall())
        time.sleep(random.random() * 0.02)
        with connection:
            _write_counter(connection, (lock, UNFENCED), read[UNFENCED] + 1, job.name)
        with client.transaction() as tx:
            branch = tx.enlist(connection, "counters")
            tx.fence("counters", held)
            _write_counter(branch, (lock, FENCED), read[FENCED] + 1, job.name)


def _write_counter(connection: Any, counter: tuple[str, str], amount: int, program: str) -> None:
    connection.execute("UPDATE counters SET amount = ? WHERE lock = ? AND kind = ?", (amount, *counter))
    connection.execute("INSERT INTO counts (lock, kind, program) VALUES (?, ?, ?)", (*counter, program))

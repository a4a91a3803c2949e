"""A multi-instance participant whose instances share one database on a machine that never fails.

A change acknowledged by one instance is immediately visible to all others. The shared state is a SqliteParticipant that
one instance uses at a time. Instances never wait for each other: if an account is locked, they vote no.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from raftcoord._internal.env import Env
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import Payload, TxId, Vote


class _SharedDatabase:
    """The SQLite database behind all instances. It opens on demand and uses the calling instance's ``Env``."""

    def __init__(self, path: Path, env: Env) -> None:
        self._path = path
        self._env = env
        self._participant: SqliteParticipant | None = None

    def open_for(self, env: Env) -> SqliteParticipant:
        """Return the shared participant, switched to the calling instance's ``env``."""
        self._env = env
        if self._participant is None:
            self._participant = SqliteParticipant(
                self._path, wall_ms=lambda: self._env.wall_ms(), entropy=lambda size: self._env.rng.randbytes(size)
            )
        return self._participant

    def close(self) -> None:
        """Close the file. The next use opens it again."""
        participant, self._participant = self._participant, None
        if participant is not None:
            participant.close()


_DATABASES_BY_PATH: Final[WeakValueDictionary[Path, _SharedDatabase]] = WeakValueDictionary()
"""Shared databases, keyed by path, because only one participant may open a file. Paths are unique per simulation."""


class SharedParticipant(Participant):
    """One instance of the participant. ``path`` is the shared database, and ``accounts`` the opening balances."""

    def __init__(self, path: Path, env: Env, accounts: Mapping[str, int]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._env = env
        self._shared = _DATABASES_BY_PATH.setdefault(path, _SharedDatabase(path, env))
        self._open_database().open_accounts_once(accounts)

    def _open_database(self) -> SqliteParticipant:
        return self._shared.open_for(self._env)

    def total(self) -> int:
        """Return the sum of all committed amounts."""
        return self._open_database().total()

    def identity(self) -> str:
        """Return the identity of the database."""
        return self._open_database().identity()

    def join(self, cluster: str) -> None:
        self._open_database().join(cluster)

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        return self._open_database().prepare(txid, payload)

    def commit(self, txid: TxId) -> None:
        self._open_database().commit(txid)

    def abort(self, txid: TxId) -> None:
        self._open_database().abort(txid)

    def prepared(self) -> Collection[TxId]:
        """Return the prepared transactions of all instances."""
        return self._open_database().prepared()

    def close(self) -> None:
        """Close the database. The other instances open it again."""
        self._shared.close()

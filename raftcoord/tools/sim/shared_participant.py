"""A participant with several instances, which share one database on a separate machine that never fails.

Everything that one instance has answered is known to all others from then on, as required of instances that share their
state. The state is a SqliteParticipant that the instances use in turn. An instance that finds an account locked votes
no at once, because no instance waits for another.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

from raftcoord._internal.env import Env
from raftcoord.participants.interface import Participant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.types import Payload, TxId, Vote


class _Shared:
    """One database, which stays open until an instance closes it. It uses the clock and random generator of the current
    instance.
    """

    def __init__(self, path: Path, env: Env) -> None:
        self._path = path
        self._env = env
        self._participant: SqliteParticipant | None = None

    def used_by(self, env: Env) -> SqliteParticipant:
        """The participant, for one call of an instance with this ``env``."""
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


_SHARED: Final[WeakValueDictionary[Path, _Shared]] = WeakValueDictionary()
"""By path, which differs in each simulation: a file can belong to one participant only."""


class SharedParticipant(Participant):
    """One instance. ``path``: the shared database; ``accounts``: the balances at the beginning."""

    def __init__(self, path: Path, env: Env, accounts: Mapping[str, int]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._env = env
        self._shared = _SHARED.setdefault(path, _Shared(path, env))
        self._used().open_accounts_once(accounts)

    def _used(self) -> SqliteParticipant:
        return self._shared.used_by(self._env)

    def total(self) -> int:
        """The sum of all committed amounts."""
        return self._used().total()

    def identity(self) -> str:
        """The identity of the database."""
        return self._used().identity()

    def join(self, cluster: str) -> None:
        self._used().join(cluster)

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        return self._used().prepare(txid, payload)

    def commit(self, txid: TxId) -> None:
        self._used().commit(txid)

    def abort(self, txid: TxId) -> None:
        self._used().abort(txid)

    def prepared(self) -> Collection[TxId]:
        """The prepared transactions of all instances."""
        return self._used().prepared()

    def close(self) -> None:
        """Close the database. The other instances open it again."""
        self._shared.close()

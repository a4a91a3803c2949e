"""Exclusive locks on keys. Waiting transactions get them by age: the smallest txid first.

Each key has a queue, and the transaction at its head owns the key. A transaction enters the queues of all its keys at
once, and has its locks when it is at the head of each. From then on it keeps them, and newcomers wait behind it,
ordered by age. All queues of a participant have the same order, so that its locks cannot deadlock.

A deadlock between participants is possible but rare: each can have granted its lock before the other transaction
arrived. One of the two then waits for a younger transaction, and such waits end early (limits.LOCK_WAIT_OLDER_MS). This
module has no clock; the caller calls ``release`` for a transaction that has waited too long.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Iterable

from raftcoord.errors import check
from raftcoord.types import TxId


class Locks:
    """The owners and the queues. A transaction calls ``acquire`` once, with all its keys."""

    def __init__(self) -> None:
        self._queues: dict[str, list[TxId]] = {}
        self._keys: dict[TxId, tuple[str, ...]] = {}
        self._behind: dict[TxId, int] = {}  # in how many queues a waiting transaction is not at the head

    def __contains__(self, txid: TxId) -> bool:
        return txid in self._keys

    def acquire(self, txid: TxId, keys: Iterable[str]) -> bool:
        """Enter the queues of ``keys``.

        Returns True if the locks are held now, else False until ``release`` returns ``txid``.
        """
        check(txid not in self._keys, f"transaction {txid} called acquire twice")
        wanted = tuple(dict.fromkeys(keys))
        behind = 0
        for key in wanted:
            queue = self._queues.setdefault(key, [])
            insort(queue, txid, lo=self._granted(queue))
            if queue[0] != txid:
                behind += 1
            elif len(queue) > 1:  # it has displaced one that waits for another key
                self._behind[queue[1]] += 1
        self._keys[txid] = wanted
        if behind:
            self._behind[txid] = behind
        return not behind

    def _granted(self, queue: list[TxId]) -> int:
        """The number of transactions in the queue that have all their locks: 1 if the head has them, else 0."""
        return int(bool(queue) and queue[0] not in self._behind)

    def release(self, txid: TxId) -> list[TxId]:
        """Release the locks of ``txid``, or end its wait.

        Returns the transactions that have just got all their locks.
        """
        granted = []
        for key in self._keys.pop(txid, ()):
            queue = self._queues[key]
            was_head = queue[0] == txid
            queue.remove(txid)
            if not queue:
                del self._queues[key]
            elif was_head:
                head = queue[0]
                self._behind[head] -= 1
                if not self._behind[head]:
                    del self._behind[head]
                    granted.append(head)
        self._behind.pop(txid, None)
        return granted

    def owner(self, key: str) -> TxId | None:
        """The transaction at the head of the key's queue."""
        queue = self._queues.get(key)
        return queue[0] if queue else None

    def blocker(self, txid: TxId) -> tuple[str, TxId]:
        """The first key that the waiting ``txid`` does not own, and the owner."""
        for key in self._keys[txid]:
            head = self._queues[key][0]
            if head != txid:
                return key, head
        raise KeyError(txid)

    def waits_for_younger(self, txid: TxId) -> bool:
        """Whether a younger transaction has a lock that ``txid`` waits for.

        It cannot be overtaken by others that are younger.
        """
        return any(self._queues[key][0] > txid for key in self._keys[txid])

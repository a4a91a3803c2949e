"""Exclusive locks on keys. They are granted to the oldest waiting transaction, which has the smallest txid.

Each key has a queue, and the transaction at its head owns the key. A transaction enters the queues of all its keys at
once, and has its locks when it is at the head of each. From then on it keeps them, and newcomers wait behind it,
ordered by age. All queues of a participant have the same order, so that its locks cannot deadlock.

A deadlock between participants is possible but rare: each can have granted its lock before the other transaction
arrived. One of the two then waits for a younger transaction, and such waits end early (limits.LOCK_WAIT_OLDER_MS). This
module has no clock; the caller calls ``release`` for a transaction that has waited too long.
"""

from bisect import insort
from collections.abc import Iterable

from raftcoord.errors import check
from raftcoord.types import TxId


class Locks:
    """A lock table with one queue per key. A transaction calls ``acquire`` once, with all its keys."""

    def __init__(self) -> None:
        self._queues: dict[str, list[TxId]] = {}
        self._keys: dict[TxId, tuple[str, ...]] = {}
        self._behind: dict[TxId, int] = {}  # the number of keys that each blocked transaction is waiting for

    def __contains__(self, txid: TxId) -> bool:
        return txid in self._keys

    def acquire(self, txid: TxId, keys: Iterable[str]) -> bool:
        """Request the locks on ``keys``, and return whether they were granted immediately.

        Otherwise, a later call of ``release`` returns ``txid`` when they are granted.
        """
        check(txid not in self._keys, f"transaction {txid} called acquire twice")
        wanted = tuple(dict.fromkeys(keys))
        behind = 0
        for key in wanted:
            queue = self._queues.setdefault(key, [])
            insort(queue, txid, lo=self._count_granted(queue))
            if queue[0] != txid:
                behind += 1
            elif len(queue) > 1:  # the displaced head was still waiting for another key
                self._behind[queue[1]] += 1
        self._keys[txid] = wanted
        if behind:
            self._behind[txid] = behind
        return not behind

    def _count_granted(self, queue: list[TxId]) -> int:
        """Return 1 if the head of the queue holds all its locks, and otherwise 0."""
        return int(bool(queue) and queue[0] not in self._behind)

    def release(self, txid: TxId) -> list[TxId]:
        """Release the locks of ``txid`` or cancel its wait, and return the transactions that this unblocks."""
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
        """Return the transaction at the head of the key's queue."""
        queue = self._queues.get(key)
        return queue[0] if queue else None

    def blocker(self, txid: TxId) -> tuple[str, TxId]:
        """Return the first key that ``txid`` is waiting for, and that key's owner."""
        for key in self._keys[txid]:
            head = self._queues[key][0]
            if head != txid:
                return key, head
        raise KeyError(txid)

    def waits_for_younger(self, txid: TxId) -> bool:
        """Return whether a younger transaction holds a lock that ``txid`` is waiting for.

        Only the queue heads matter, because younger waiters cannot overtake ``txid``.
        """
        return any(self._queues[key][0] > txid for key in self._keys[txid])

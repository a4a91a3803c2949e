"""Each key has one owner, waiting transactions are ordered by age, and there is no deadlock."""

from hypothesis import given
from hypothesis import strategies as st

from raftcoord.participants.sqlite.locks import Locks
from raftcoord.types import TxId

T = [TxId.new(1_000_000 + i) for i in range(9)]


def test_lock_is_held_until_release() -> None:
    locks = Locks()
    assert locks.acquire(T[0], ["a"])
    assert not locks.acquire(T[1], ["a"])
    assert locks.owner("a") == T[0]
    assert locks.blocker(T[1]) == ("a", T[0])
    assert locks.release(T[0]) == [T[1]]
    assert locks.owner("a") == T[1]
    assert locks.release(T[1]) == []
    assert locks.owner("a") is None


def test_duplicate_key_is_locked_once() -> None:
    locks = Locks()
    assert locks.acquire(T[0], ["a", "a"])
    assert locks.release(T[0]) == []
    assert locks.acquire(T[1], ["a"])


def test_oldest_waiter_gets_lock_first() -> None:
    locks = Locks()
    for txid in (T[2], T[3], T[0], T[1]):
        locks.acquire(txid, ["a"])
    assert [locks.release(txid) for txid in (T[2], T[0], T[1], T[3])] == [[T[0]], [T[1]], [T[3]], []]


def test_older_transaction_overtakes_blocked_waiter() -> None:
    locks = Locks()
    locks.acquire(T[0], ["a"])
    assert not locks.acquire(T[5], ["a", "b"])
    assert locks.acquire(T[1], ["b"])
    assert locks.release(T[0]) == []
    assert locks.release(T[1]) == [T[5]]


def test_waiting_transaction_also_reserves_its_free_keys() -> None:
    locks = Locks()
    locks.acquire(T[0], ["a"])
    assert not locks.acquire(T[1], ["a", "b"])
    assert not locks.acquire(T[2], ["b"])
    assert locks.release(T[0]) == [T[1]]
    assert locks.release(T[1]) == [T[2]]


def test_one_release_can_grant_several_locks() -> None:
    locks = Locks()
    locks.acquire(T[0], ["a", "b"])
    locks.acquire(T[1], ["a"])
    locks.acquire(T[2], ["b"])
    assert locks.release(T[0]) == [T[1], T[2]]


def test_cancelled_waiter_leaves_its_queues() -> None:
    locks = Locks()
    locks.acquire(T[0], ["a"])
    locks.acquire(T[1], ["a", "b"])
    locks.acquire(T[2], ["b"])
    assert locks.release(T[1]) == [T[2]]
    assert locks.release(T[0]) == []


def test_wait_for_younger_transaction_is_detected() -> None:
    locks = Locks()
    locks.acquire(T[5], ["a"])
    for txid in (T[6], T[3]):
        locks.acquire(txid, ["a"])
    assert not locks.waits_for_younger(T[6])
    assert locks.waits_for_younger(T[3])
    assert locks.release(T[5]) == [T[3]]
    assert not locks.waits_for_younger(T[6])


@given(st.lists(st.tuples(st.integers(0, 8), st.sets(st.sampled_from("abcd"), min_size=1)), max_size=40))
def test_random_schedules_never_deadlock(
    steps: list[tuple[int, set[str]]],
) -> None:
    locks = Locks()
    holding: dict[TxId, set[str]] = {}
    waiting: dict[TxId, set[str]] = {}

    def settle(granted: list[TxId]) -> None:
        for txid in granted:
            holding[txid] = waiting.pop(txid)

    for number, keys in steps:
        txid = T[number]
        if txid in locks:
            holding.pop(txid, None)
            waiting.pop(txid, None)
            settle(locks.release(txid))
        elif locks.acquire(txid, sorted(keys)):
            holding[txid] = keys
        else:
            waiting[txid] = keys
        taken = [key for keys in holding.values() for key in keys]
        assert len(taken) == len(set(taken))
        for holder, its_keys in holding.items():
            assert all(locks.owner(key) == holder for key in its_keys)
        for waiter in waiting:
            assert locks.blocker(waiter)[1] != waiter
    while holding:
        txid = next(iter(holding))
        del holding[txid]
        settle(locks.release(txid))
    assert not waiting

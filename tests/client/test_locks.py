"""Locks as programs use them, at a real node: who has one, who waits, and who has lost it."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path
from typing import Any

import pytest

import raftcoord.testing
from raftcoord import (
    AsyncClient,
    Client,
    Deadlock,
    LocalProtocolError,
    LockLost,
    NotLocked,
    Overloaded,
    Unavailable,
    limits,
)
from raftcoord.api import operations
from raftcoord.client import locks as locking
from raftcoord.client.locks import AsyncLock, Lock
from raftcoord.core.tables import locks as table
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.testing import OneNodeCluster
from raftcoord.types import TicketState
from tests.support import forking
from tests.support.paths import ROOT
from tests.support.ports import CLOSED_PORT
from tests.support.until import until

LATE = ROOT / "docs/examples/late.py"


@pytest.fixture(scope="module")
def cluster() -> Iterator[OneNodeCluster]:
    with raftcoord.testing.cluster() as made:
        yield made


@pytest.fixture
def client(cluster: OneNodeCluster) -> Iterator[Client]:
    with Client.from_config(cluster.config, name="worker") as made:
        yield made


def test_one_thread_at_a_time_has_it_and_each_a_larger_token(client: Client) -> None:
    inside, tokens = [], []

    def work() -> None:
        for _ in range(10):
            with client.lock("one") as lock:
                inside.append(1)
                tokens.append(lock.token)
                assert len(inside) == 1
                inside.pop()

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(tokens) == 40
    assert tokens == sorted(set(tokens))


def test_waiter_gets_the_lock_as_soon_as_it_is_free(client: Client) -> None:
    """Not at the next look: there is none."""
    had_it = threading.Event()

    def wait() -> None:
        with client.lock("soon", timeout=60):
            had_it.set()

    with client.lock("soon"):
        thread = threading.Thread(target=wait)
        thread.start()
        until(lambda: len(client.held_locks("soon").rows) == 2, "the other one waits")
    until(had_it.is_set, "the answer before the end of its question", seconds=5)
    thread.join()


def test_shared_ones_go_together_and_do_not_overtake(client: Client) -> None:
    others = pytest.raises(NotLocked, match=r"could not be acquired within 0\.1 s: book is held by worker")
    with client.lock("book", shared=True), client.lock("book", shared=True), others:
        threaded(lambda: client.lock("book", timeout=0.1).acquire())
    assert client.held_locks("book").rows == []


def threaded(work: object) -> None:
    """In a thread of its own: what it raises."""
    raised: list[BaseException] = []

    def run() -> None:
        try:
            work()  # type: ignore[operator]
        except BaseException as error:
            raised.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    if raised:
        raise raised[0]


def test_a_client_that_closes_takes_its_place_in_the_queue_with_it(cluster: OneNodeCluster, client: Client) -> None:
    """Its program gives up before the answer, and ends."""
    with client.lock("left"):
        with Client.from_config(cluster.config) as other, pytest.raises((NotLocked, Unavailable)):
            other.lock("left", timeout=0.001, ttl=600).acquire()
        assert len(client.held_locks("left").rows) == 1


def test_closing_the_client_ends_its_wait_for_a_lock(cluster: OneNodeCluster, client: Client) -> None:
    with client.lock("busy"), ThreadPoolExecutor() as threads:
        other = Client.from_config(cluster.config)
        waiting = threads.submit(other.lock("busy", timeout=60, ttl=600).acquire)
        until(lambda: len(client.held_locks("busy").rows) == 2, "the other one waits")
        other.close()
        with pytest.raises(Unavailable, match="this client was closed while waiting"):
            waiting.result()
        assert len(client.held_locks("busy").rows) == 1


async def _released_together(cluster: OneNodeCluster, interrupted: int) -> list[int]:
    """How many each request has released when another program can have them all.

    One of those who release is interrupted.
    """
    async with cluster.async_client() as client:
        held = [await client.lock(f"together {number}").acquire() for number in range(20)]
        ask, asked = client._locking.ask, list[int]()

        async def counted(operation: Any, *given: Any, **also: Any) -> Any:
            if operation is operations.UNLOCK:
                asked.append(len(given[1]))
            return await ask(operation, *given, **also)

        client._locking.ask = counted
        releasing = [asyncio.create_task(lock.release()) for lock in held]
        await asyncio.sleep(0)
        releasing[interrupted].cancel()
        done = await asyncio.gather(*releasing, return_exceptions=True)
        assert [number for number, each in enumerate(done) if each is not None] == [interrupted]
        async with cluster.async_client() as other, other.locks([lock.names[0] for lock in held], timeout=5):
            return asked


def test_simultaneous_releases_share_one_request(cluster: OneNodeCluster) -> None:
    assert asyncio.run(_released_together(cluster, 7)) == [20]


def test_if_who_makes_that_request_is_interrupted_the_next_renewal_releases_them(cluster: OneNodeCluster) -> None:
    assert asyncio.run(_released_together(cluster, 0)) == []


def test_of_several_all_or_none(client: Client) -> None:
    with client.lock("y"):
        with pytest.raises(NotLocked):
            threaded(lambda: client.locks(["x", "y", "z"], timeout=0.1).acquire())
        with client.locks(["z", "x"]) as lock:
            assert lock.names == ("x", "z")


async def _each_other(cluster: OneNodeCluster) -> list[str]:
    async with cluster.async_client() as client:
        both = asyncio.Barrier(2)

        async def work(first: str, second: str) -> str:
            try:
                async with client.lock(first, ttl=60):
                    await both.wait()
                    async with client.lock(second, timeout=60):
                        return "had both"
            except Deadlock as error:
                return str(error)

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(work(*names)) for names in (("left", "right"), ("right", "left"))]
        return sorted(task.result() for task in tasks)


def test_deadlock_between_two_holders_is_reported(cluster: OneNodeCluster) -> None:
    told, other = asyncio.run(_each_other(cluster))
    assert other == "had both"
    assert "test waits for right; test waits for left" in told or "test waits for left; test waits for right" in told


def test_acquiring_a_lock_that_the_thread_holds_raises_deadlock(client: Client) -> None:
    with client.lock("mine"), pytest.raises(Deadlock, match="waits for mine, and holds it"):
        client.lock("mine").acquire()


def test_the_next_request_in_a_thread_waits_for_the_lock_of_the_one_before(client: Client) -> None:
    """FastAPI runs ``with client.lock(...): yield`` in a thread, which then serves another request."""
    first, second = client.lock("order:1"), client.lock("order:1")
    with ThreadPoolExecutor(1) as thread:
        thread.submit(copy_context().run, first.acquire).result()
        next_request = thread.submit(copy_context().run, second.acquire)
        until(lambda: next_request.done() or len(client.held_locks("order:1").rows) == 2)
        first.release()
        next_request.result()
    second.release()


def test_lock_is_lost_by_the_clock_after_a_long_pause(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """By the clock, at the next use: nothing has told it."""
    lock = client.lock("slept", ttl=60).acquire()
    assert not lock.lost
    now = client._client._locking.now
    monkeypatch.setattr(client._client._locking, "now", lambda: now() + 55)
    assert lock.lost
    with pytest.raises(LockLost):
        _ = lock.token
    with pytest.raises(LockLost, match="another program may hold it"):
        lock.release()


async def _held_after_a_late_request(cluster: OneNodeCluster) -> None:
    """A program that is cut off for longer than its ttl; meanwhile another one has the lock, and the first one's
    request for it comes once more: a node that was cut off as well had kept it.
    """
    async with cluster.async_client() as client, cluster.async_client() as other:
        ask, request, is_cut_off, renewed = client._locking.ask, list[Any](), False, asyncio.Event()

        async def asked(operation: Any, *given: Any, **also: Any) -> Any:
            if is_cut_off:
                raise Unavailable("no node can be reached")
            if operation is operations.LOCK:
                request[:] = given
            answer = await ask(operation, *given, **also)
            if operation is operations.RENEW:
                renewed.set()
            return answer

        client._locking.ask = asked
        lock = await client.lock("late", ttl=1).acquire()
        is_cut_off = True
        async with other.lock("late", timeout=30, ttl=60) as theirs:
            late = await other.ask(operations.LOCK, *request, timeout=0.001)
            assert late.state == TicketState.WAITING
            renewed.clear()
            is_cut_off = False
            await renewed.wait()
            await asyncio.sleep(0)
            assert theirs.token
            with pytest.raises(LockLost):
                lock.check()
            with pytest.raises(LockLost):
                await lock.release()


def test_lost_lock_stays_lost_after_a_repeated_request(cluster: OneNodeCluster) -> None:
    """Otherwise two programs have the lock: a renewal finds the ticket, which has a place in the queue again."""
    asyncio.run(_held_after_a_late_request(cluster))


def test_a_lock_that_is_held_for_longer_than_its_ttl_is_renewed(client: Client) -> None:
    with client.lock("long", ttl=1) as lock:
        time.sleep(2.5)
        assert not lock.lost
        assert len(client.held_locks("long").rows) == 1


def test_broken_lock_is_lost_and_the_operator_is_recorded(client: Client) -> None:
    lock = client.lock("stuck", ttl=1).acquire()
    client.break_lock("stuck", "ann", "its host is gone")
    with client.lock("stuck"):
        pass
    until(lambda: lock.lost, "the lock is lost")
    with pytest.raises(LockLost, match="ann has broken it: its host is gone"):
        lock.release()
    lock.release()
    (act,) = client.acts(limit=1)
    assert (act.who, act.what, act.why) == ("ann", "lock 'stuck' broken", "its host is gone")
    with pytest.raises(LocalProtocolError, match="no program holds the lock 'stuck'"):
        client.break_lock("stuck", "ann", "again")


def test_lock_broken_just_before_the_block_ends_raises_lock_lost(client: Client) -> None:
    """No renewal has said so yet: the release does."""
    with pytest.raises(LockLost, match="ann has broken it: its host is gone"), client.lock("short", ttl=600):
        client.break_lock("short", "ann", "its host is gone")


def test_a_release_that_is_asked_for_again_says_too_that_the_lock_was_taken_away(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node that was asked first has carried it out, and was lost before it could answer. Meanwhile the
    lease is renewed.

    Also for this lock alone: otherwise a short lease could end before the second node is asked.
    """
    locks = client._client._locking
    ask = locks.ask

    async def twice(operation: Any, *given: Any, **options: Any) -> Any:
        if operation is operations.UNLOCK and not renewed.is_set():
            await ask(operation, *given, **options)
            (lease,) = locks._leases.values()
            lease._hurry.set()
            await asyncio.wait_for(renewed.wait(), 10)
        answer = await ask(operation, *given, **options)
        if operation is operations.RENEW:
            named.append(given[2])
            renewed.set()
        return answer

    named, renewed = list[tuple[int, ...]](), asyncio.Event()
    monkeypatch.setattr(locks, "ask", twice)
    with pytest.raises(LockLost, match="ann has broken it"), client.lock("short", ttl=600):
        client.break_lock("short", "ann", "its host is gone")
    until(lambda: len(named) > 1, "a renewal after the release")
    assert named[:2] == [(1,), ()], "what was read is cleared"


def test_a_lock_counts_until_it_is_released(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """A renewal that names too many is refused, and then all locks of the client are lost."""
    locks = client._client._locking
    ask = locks.ask

    async def full(operation: Any, *given: Any, **options: Any) -> Any:
        answer = await ask(operation, *given, **options)
        if operation is operations.UNLOCK:
            with pytest.raises(Overloaded, match="release some first"):
                await client._client.lock("next", ttl=600).acquire()
        return answer

    monkeypatch.setattr(locks, "ask", full)
    monkeypatch.setattr(limits, "LOCK_TICKETS_MAX", 1)
    for _ in range(2):
        with client.lock("full", ttl=600):
            pass


@pytest.mark.parametrize(("fenced", "left"), [((), 101), (("fenced",), 200)], ids=["no fence", "fence"])
def test_a_paused_holder_overwrites_its_successor_unless_there_is_a_fence(
    tmp_path: Path, fenced: tuple[str, ...], left: int
) -> None:
    """The example of docs/guides/locks.md."""
    with raftcoord.testing.cluster() as cluster, cluster.client() as client:
        bank = SqliteParticipant(tmp_path / "bank.db")
        bank.open_accounts({"alice": 100})
        cluster.serve(bank, "bank")
        command = [sys.executable, str(LATE), str(cluster.config.path), *fenced]
        with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as late:
            assert late.stdout is not None
            assert "stands still" in late.stdout.readline()
            with client.lock("alice") as lock:
                fence = {"op": "fence", "key": "alice", "token": lock.token}
                assert client.submit({"bank": [fence, {"op": "set", "key": "alice", "amount": 200}]})
            late.send_signal(signal.SIGCONT)
            said, error = late.communicate(timeout=60)
        assert "the lock alice was lost" in error
        assert ("a later holder has used token" in said) == bool(fenced), said
        assert bank.balance("alice") == left


async def _asked(client: AsyncClient, lock: AsyncLock | None) -> str:
    """By which lease, with which ticket and in which flow it asks for a lock."""
    asked = []

    async def ask(operation: Any, lease: str, number: int, *given: Any, timeout: float) -> None:
        asked.append((lease, number, given[3]))
        raise Unavailable("there is no node")

    client._locking.ask = ask
    with pytest.raises(Unavailable):
        await (lock or client.lock("one")).acquire()
    return repr(asked[0])


@pytest.mark.parametrize("is_made_before", [True, False])
def test_a_client_that_is_made_before_a_fork_has_a_lease_of_its_own_in_each_process(is_made_before: bool) -> None:
    """As where a server loads its program once, and then makes its workers: with one lease all of them would
    have the lock.
    """
    client = AsyncClient.from_addresses([f"127.0.0.1:{CLOSED_PORT}"])
    lock = client.lock("one") if is_made_before else None
    told = in_a_child(lambda: asyncio.run(_asked(client, lock)))
    mine = asyncio.run(_asked(client, lock))
    assert told[0] == mine[0] == "("
    assert not set(told.split(", ")[::2]) & set(mine.split(", ")[::2])


def test_a_child_waits_for_what_its_parent_holds_and_leaves_it_alone(cluster: OneNodeCluster, client: Client) -> None:
    """It is no deadlock. And a child that ends inside its parent's block ends as it wants to."""

    def take() -> str:
        with Client.from_config(cluster.config) as mine, pytest.raises(NotLocked) as raised:
            mine.lock("parent", timeout=1).acquire()
        lock.__exit__(SystemExit, SystemExit(), None)
        return str(raised.value)

    with client.lock("parent") as lock:
        assert "parent is held by worker" in in_a_child(take)
        assert len(client.held_locks("parent").rows) == 1


def interrupted(run: Callable[[Any], Any], *, is_carried_out: bool) -> Callable[[Any], Any]:
    """``run``, whose first call is ended by Ctrl-C: when it was carried out, or before it has begun."""
    calls: list[Any] = []

    def run_or_not(call: Any) -> Any:
        calls.append(call)
        if is_carried_out or len(calls) > 1:
            run(call)
        if len(calls) == 1:
            raise KeyboardInterrupt

    return run_or_not


def test_ctrl_c_when_the_lock_was_just_had_gives_it_back(client: Client) -> None:
    lock = Lock(client._client.lock("had", ttl=60), interrupted(client._run, is_carried_out=True))
    with pytest.raises(KeyboardInterrupt):
        lock.acquire()
    assert client.held_locks("had").rows == []


def test_ctrl_c_before_the_release_has_begun_does_not_keep_the_lock(client: Client) -> None:
    kept = client._client.lock("kept", ttl=60)
    Lock(kept, client._run).acquire()
    with pytest.raises(KeyboardInterrupt):
        Lock(kept, interrupted(client._run, is_carried_out=False)).release()
    assert client.held_locks("kept").rows == []


def in_a_child(work: Callable[[], str]) -> str:
    """What ``work`` returns after a fork, or what it raises there."""
    reads, writes = os.pipe()
    pid = forking.fork()
    if pid == 0:
        try:
            said = work()
        except BaseException as error:
            said = repr(error)
        os.write(writes, said.encode())
        os._exit(0)
    os.close(writes)
    with os.fdopen(reads) as told:
        said = told.read()
    forking.wait(pid)
    return said


def test_a_child_does_not_hold_the_lock_of_its_parent(client: Client) -> None:
    with client.lock("of the parent") as lock:
        assert "only the parent process holds it" in in_a_child(lambda: str(lock.check()))
        assert in_a_child(lambda: str(lock.lost)) == "True"
        lock.check()


def test_wrong_input_is_refused_before_anything_is_sent(client: Client) -> None:
    for names, expected in (
        (["x" * 201], "1 to 200 printable"),
        (["a", "a"], "named twice"),
        ([], "names, got 0"),
        ("ab", "locks must be a list of names"),
    ):
        with pytest.raises(LocalProtocolError, match=expected):
            client.locks(names)
    assert client.lock("x" * limits.LOCK_NAME_LENGTH_MAX).names
    assert repr(client.lock("a")) == "<Lock a, not held>"
    for ttl in (0, 0.99, 601, 7 * 86400, "10", True):
        with pytest.raises(LocalProtocolError, match="ttl"):
            client.lock("a", ttl=ttl)  # type: ignore[arg-type]
    with pytest.raises(LocalProtocolError, match="not held"):
        _ = client.lock("a").token
    with client.transaction() as tx, pytest.raises(LocalProtocolError, match="'a' is not a lock; pass the object"):
        tx.fence("orders", "a")  # type: ignore[arg-type]
    with pytest.raises(LocalProtocolError, match="limit must be a number from 1 to 1000, got '1'"):
        client.held_locks(limit="1")  # type: ignore[arg-type]
    with client.lock("used") as lock, pytest.raises(LocalProtocolError, match="already holding"):
        lock.acquire()


def test_too_many_who_wait_for_one_lock_are_overload(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table.limits, "LOCK_QUEUE_MAX", 1)
    with client.lock("hot"), pytest.raises(Overloaded, match="1 tickets hold the lock 'hot' or wait for it"):
        threaded(lambda: client.lock("hot", timeout=5).acquire())
    assert locking.TTL_S == 10

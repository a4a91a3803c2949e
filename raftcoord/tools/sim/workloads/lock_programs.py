"""Simulated programs that acquire exclusive, shared and nested locks.

The programs are suspended and killed while they hold locks. Whenever a program acquires a lock, every earlier holder
must have detected its loss and must have a smaller fencing token. Transactions that held the lock (workload.py) must
have finished.

After the faults stop, all programs request the same locks in different orders, and each must succeed. A lost
notification, an unresolved deadlock or a transaction that keeps its locks then shows up as a liveness violation.

With wound-wait, a program can lose a lock to an older program and detect this only later. In that case only the tokens
are compared.

The programs also serve joined calls (kept_locks.py). A lock that they keep counts as held for all other transactions.
"""

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context
from typing import Any, Final, NamedTuple

from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.locks import AsyncLock
from raftcoord.core.tables.locks import LockTable
from raftcoord.errors import Deadlock, NotYet, RaftcoordError
from raftcoord.tools.sim.checks.invariants import InvariantChecker
from raftcoord.tools.sim.checks.waits import Waits
from raftcoord.tools.sim.workloads.kept_locks import Order
from raftcoord.tools.sim.world.cluster import World
from raftcoord.tools.sim.world.events import emit_note
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import TicketState

NAMES: Final = ("a", "b", "c")
_INNER_NAMES: Final = ("x", "y")
"""The locks that ordered programs take inside the others."""
_MEAN_INTERVAL_S: Final = 0.2
_PAUSE_S: Final = (0.05, 1.5, 4.0)


class _HeldLock(NamedTuple):
    program: str
    lock: AsyncLock
    shared: bool
    token: int
    wound: bool
    txid: str = ""
    is_kept: bool = False

    @property
    def is_over(self) -> bool:
        """Whether the lock was lost, or was replaced by a later one of its function."""
        return self.lock.lost or not self.lock.held


class LockPrograms:
    """Runs ``count`` programs that take locks.

    With ``is_ordered``, they lock in one global order, so every Deadlock is a violation. They also wait longer.
    """

    def __init__(
        self, world: World, invariants: InvariantChecker, count: int, waits: Waits, *, is_ordered: bool
    ) -> None:
        self.is_ordered = is_ordered
        self._waits = waits
        self._world = world
        self._invariants = invariants
        self._programs = [f"k{number}" for number in range(1, count + 1)]
        self._holding: list[_HeldLock] = []
        self._newest = defaultdict[str, int](int)
        """The highest fencing token among the exclusive holders that finished normally, keyed by lock name."""
        self._services: dict[str, tuple[Process, AsyncClient]] = {}
        self._stopped = False
        self._unfinished: set[str] = set(self._programs)
        self.outcomes: dict[str, int] = {}
        invariants.program_with = self._describe_holder

    def start(self) -> None:
        """Start each lock-taking program in its own simulated process."""
        for name in self._programs:
            self._start(name)

    def stop(self) -> None:
        """Start the fault-free final phase, in which all programs compete for the same locks and then exit."""
        self._stopped = True
        for name in self._programs:
            self._world.resume(name)

    def describe_pending_work(self) -> str:
        """Describe a program that still waits for a lock, or a transaction that still holds one.

        Return "" if there is neither.
        """
        if self._unfinished:
            return f"{', '.join(sorted(self._unfinished))} waits for a lock"
        for name in self._world.nodes:
            consensus = self._world.machines[name].consensus
            if consensus is not None and (kept := consensus.ledger[LockTable].transactions):
                return f"{next(iter(kept.values()))} keeps its locks"
        return ""

    def _describe_holder(self, names: frozenset[str]) -> str:
        for each in self._holding:
            if names & set(each.lock.names) and not each.wound and not each.is_over:
                return f"{each.program} has {each.lock}"
        return ""

    def _start(self, name: str) -> None:
        process, client = self._world.client(name)
        rng = self._world.rng(f"{name} {self._world.machines[name].lives} locks")
        process.spawn(self._run_program(name, client, rng), "locks")
        self._services[name] = process, client
        if name in self._programs[:2]:
            self._unfinished.add(caller := f"the order of {name}")
            process.spawn(self._place_orders(caller, client, random.Random(rng.random())), "orders")

    async def _place_orders(self, caller: str, client: AsyncClient, rng: random.Random) -> None:
        while not self._stopped:
            await asyncio.sleep(rng.expovariate(1 / _MEAN_INTERVAL_S))
            if await Order(self, rng, is_final=False).run():
                self.count_outcome("kept for an order")
        while True:
            with suppress(RaftcoordError):
                await client.admin.raise_version(timeout=1.0)
                if await Order(self, rng, is_final=True).run():
                    break
            await asyncio.sleep(0.1)
        self._unfinished.discard(caller)

    def now(self) -> float:
        """Return the simulated time, which is the same in all processes (s)."""
        return self._world.loop.now

    @contextmanager
    def check_wait(self, name: str, lock: AsyncLock) -> Iterator[None]:
        """Check that the block, which acquires ``lock``, waits only while it is queued, and gets no false Deadlock."""

        def is_due() -> bool:
            ticket = self._waits.locks.ticket(lock._lease.id, lock._number)
            return ticket is None or ticket.state != TicketState.WAITING

        try:
            with self._waits.track(f"the lock {', '.join(lock.names)}", is_due):
                yield
        except Deadlock as error:
            self._invariants.require(not self.is_ordered, "real deadlock", f"{name} locks in order: {error}")
            raise

    def call_service(self, serve: Callable[[str, AsyncClient], Coroutine[Any, Any, None]], rng: random.Random) -> None:
        """Start ``serve`` in a random program."""
        process, client = self._services[name := rng.choice(self._programs)]
        Context().run(process.spawn, serve(name, client), "joined call")

    async def work_in_transaction(self, name: str, lock: AsyncLock, txid: str, rng: random.Random) -> None:
        """Run the block of a joined call's lock. It ends with a write, which a fence refuses only for a lost lock."""
        holding = _HeldLock(name, lock, lock._shared, lock.token, False, txid)
        self._check_acquisition(holding, max(self._newest[each] for each in lock.names))
        if any(each.txid == txid and each.is_kept and each.lock.names == lock.names for each in self._holding):
            self.count_outcome("acquired again")
        self._holding.append(holding)
        try:
            if rng.random() < 0.02:
                self.suspend_or_kill(name, rng)
            await asyncio.sleep(rng.random() * 0.05)
            if any(self._newest[each] > holding.token for each in lock.names):
                self._invariants.require(lock.lost, "tokens grow", f"a fence refuses {name}, which has {lock}")
                self.count_outcome("fenced")
            elif not holding.shared:
                self._newest.update(dict.fromkeys(lock.names, holding.token))
        finally:
            self._holding = [each for each in self._holding if each is not holding]

    def add_kept(self, name: str, lock: AsyncLock, txid: str) -> None:
        """Record that ``lock`` must exclude all transactions except ``txid``."""
        self._holding.append(_HeldLock(name, lock, lock._shared, lock._token, False, txid, is_kept=True))

    def remove_kept(self, locks: list[AsyncLock]) -> None:
        """Record that the transaction no longer needs these locks."""
        self._holding = [each for each in self._holding if each.lock not in locks]

    async def _run_program(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        while not self._stopped:
            await asyncio.sleep(rng.expovariate(1 / _MEAN_INTERVAL_S))
            await self._run_and_count_errors(self._hold_random_locks(name, client, rng, inside=False))
        # Other programs may still wait for their ordered locks, and must stay out of the deadlocks that follow.
        wanted = ["p", "q"] if self.is_ordered else list(NAMES[:2])
        rng.shuffle(wanted)
        for _ in range(2):
            while not await self._try_nested_locks(client, wanted, rng):
                continue
            wanted.reverse()
        self._unfinished.discard(name)

    async def _try_nested_locks(self, client: AsyncClient, wanted: list[str], rng: random.Random) -> bool:
        """Acquire the two ``wanted`` locks, one inside the other, and return whether that succeeded.

        The timeouts are long, so that a retry cannot hide a lost notification.
        """
        outer = client.lock(wanted[0], timeout=60.0, ttl=2.0)
        nodes = outer._locking.nodes
        failed_requests = nodes.unconfirmed_locks
        try:
            async with outer:
                if nodes.unconfirmed_locks != failed_requests:  # a deadlock over it may end only at the timeout
                    return False
                await asyncio.sleep(0.01)
                async with client.lock(wanted[1], timeout=60.0, ttl=2.0):
                    self.count_outcome("both in the end")
                    return True
        except RaftcoordError as error:
            self.count_outcome(f"{type(error).__name__} in the end")
            if isinstance(error, NotYet):  # the cluster was bootstrapped with a node missing
                with suppress(RaftcoordError):
                    await client.admin.raise_version(timeout=1.0)
            await asyncio.sleep(rng.random() * 0.1)
            return False

    async def _run_and_count_errors(self, work: object) -> None:
        try:
            await work  # type: ignore[misc]
        except RaftcoordError as error:
            self.count_outcome(type(error).__name__)

    def count_outcome(self, what: str) -> None:
        self.outcomes[f"lock {what}"] = self.outcomes.get(f"lock {what}", 0) + 1

    async def _hold_random_locks(self, name: str, client: AsyncClient, rng: random.Random, *, inside: bool) -> None:
        names = rng.sample(_INNER_NAMES if inside and self.is_ordered else NAMES, rng.choice((1, 1, 2)))
        shared = rng.random() < 0.25
        timeouts = (1.0, 10.0, 10.0) if self.is_ordered and not inside else (0.3, 1.0, 3.0)
        timeout, ttl = rng.choice(timeouts), rng.choice((1.0, 1.5, 2.5))
        before, wound = max(self._newest[each] for each in names), rng.random() < 0.3
        lock = client.locks(names, timeout=timeout, ttl=ttl, shared=shared, wound=wound)
        with ExitStack() as waiting:
            waiting.enter_context(self.check_wait(name, lock))
            async with lock:
                waiting.close()
                holding = _HeldLock(name, lock, shared, lock.token, wound)
                self._check_acquisition(holding, before)
                self._holding.append(holding)
                try:
                    await asyncio.sleep(rng.random() * 0.3)
                    if not inside and rng.random() < 0.4:
                        await self._run_and_count_errors(self._hold_random_locks(name, client, rng, inside=True))
                    fate = rng.random()
                    if fate < 0.1:
                        self.suspend_or_kill(name, rng)
                        await asyncio.sleep(0.001)
                    elif fate < 0.15:
                        await asyncio.sleep(self._cut_off(name, rng) + 1.5 * ttl)
                    lock.check()
                    self._check_mutual_exclusion(holding)
                    self._newest.update({each: max(self._newest[each], holding.token) for each in names if not shared})
                    self.count_outcome("held")
                finally:
                    self._holding = [each for each in self._holding if each is not holding]

    def _check_acquisition(self, now: _HeldLock, before: int) -> None:
        """Check the fencing token and the exclusivity of the newly acquired lock ``now``.

        ``before`` is the highest token among the holders that had released the lock when the program requested it. The
        new token must be larger.
        """
        emit_note(self._world.events, now.program, f"has {', '.join(now.lock.names)} with token {now.token}")
        self._invariants.require(
            now.token > before, "tokens grow", f"{now.program} has {now.lock} with token {now.token}, after {before}"
        )
        left = self._invariants.describe_unfinished_holder(frozenset(now.lock.names))
        self._invariants.require(now.lock.lost or not left, "isolated", f"{now.program} has {now.lock}; {left}")
        self._check_mutual_exclusion(now)
        if self.is_ordered and not (now.wound or now.txid or now.lock.lost):
            what = f"{now.program} has {now.lock} with token {now.token}, which the ledger has revoked"
            self._invariants.require(not self._is_revoked(now), "one holder", what)

    def _check_mutual_exclusion(self, now: _HeldLock) -> None:
        """Check the held lock ``now`` against every conflicting lock that is also held.

        Of two conflicting holders, the one with the smaller token must have detected that it lost the lock, unless that
        holder uses wound-wait. ``now`` must have the larger token, unless an older program preempted it.
        """
        for other in self._holding:
            if other is now or set(other.lock.names).isdisjoint(now.lock.names) or (other.shared and now.shared):
                continue
            if other.is_kept and (other.txid == now.txid or other.is_over):
                continue
            both = f"{other.program} (token {other.token}) and {now.program} (token {now.token}) have {now.lock}"
            earlier = min(now, other, key=lambda each: each.token)
            self._invariants.require(earlier.lock.lost or earlier.wound, "one holder", both)
            self._invariants.require(other.token < now.token or self._was_wounded(now), "tokens grow", both)

    def _was_wounded(self, one: _HeldLock) -> bool:
        """Return whether an older program preempted the locks before this program received its grant."""
        return one.wound and self._is_revoked(one)

    def _is_revoked(self, one: _HeldLock) -> bool:
        running = [machine.consensus for machine in self._world.machines.values() if machine.consensus is not None]
        if not running:  # no node is up, so the lock table is unavailable
            return True
        newest = max(running, key=lambda consensus: consensus.group.applied_index).ledger[LockTable]
        held = {ticket.token for name in one.lock.names for ticket in newest.holders(name)}
        return one.token not in held

    def _cut_off(self, name: str, rng: random.Random) -> float:
        """Delay the nodes' responses to program ``name``, and then block the program's requests for a while.

        Return the number of seconds for which the responses are delayed.
        """
        loop, network, nodes = self._world.loop, self._world.network, self._world.nodes
        late_s, silent_s = rng.uniform(0.1, 0.8), rng.uniform(1.0, 4.0)
        if self._stopped:
            return 0.0

        def silence() -> None:
            for node in nodes:
                network.unclog(node, name)
                if not self._stopped:
                    network.clog(name, node)
                    loop.schedule_after(silent_s, network.unclog, name, node)

        for node in nodes:
            network.clog(node, name)
        loop.schedule_after(late_s, silence)
        return late_s

    def suspend_or_kill(self, name: str, rng: random.Random) -> None:
        """Suspend the program, or kill and restart it, while it holds locks."""
        loop, world = self._world.loop, self._world
        if self._stopped:
            return
        if rng.random() < 0.6:
            world.pause(name)
            loop.schedule_after(rng.choice(_PAUSE_S), world.resume, name)
            return

        def kill_and_restart() -> None:
            world.kill(name)
            self._holding = [each for each in self._holding if each.program != name]
            Context().run(self._start, name)  # the new process must not inherit a joined call

        loop.schedule_after(0.0, kill_and_restart)

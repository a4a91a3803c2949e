"""A participant whose instances share a store, and take turns through one lock in virtual time.

It models a DatabaseParticipant with default settings. The lock is granted in the order of the requests. A call takes
effect at its end. If it holds the lock for LOCK_LIMIT_S, the store rolls it back, even while its instance is frozen.
"""

from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftcoord._internal.env import Env
from raftcoord.core.participant import BranchState, ParticipantFailed
from raftcoord.participants.interface import Prepare, RepeatedVote, Reply, Request
from raftcoord.tools.sim.sagas import SteppingBank
from raftcoord.tools.sim.world.cluster import World
from raftcoord.types import Payload, TxId, Vote

LOCK_LIMIT_S: Final = 10.0
_CALL_S: Final = (0.005, 0.04)
"""The shortest and longest duration of an ordinary call."""
_POLL_S: Final = 0.02


@dataclass
class Call:
    """One turn at the lock. ``attempt`` counts the failing calls of its branch, and is 0 for any other call."""

    shop: Shop
    request: Request
    began_at: float
    ends_at: float
    attempt: int


class Store:
    """The state that all instances share. ``on_release`` receives each call when it releases the lock."""

    def __init__(self, world: World, on_release: Callable[[Call], None], *, reports_repeats: bool) -> None:
        self.world = world
        self.reports_repeats = reports_repeats
        self.is_corrected = False
        self.failures: Counter[TxId] = Counter()
        self.holder: Call | None = None
        self._on_release = on_release
        self._waiting: deque[tuple[Shop, Request]] = deque()
        self._directory: Path | None = None

    def open(self, directory: Path, env: Env) -> Shop:
        """Create an instance. All use the file of the first."""
        self._directory = self._directory or directory.with_name("store")
        return Shop(self, self._directory, env)

    def correct(self) -> None:
        """Remove the cause of all failures. A call that is about to fail does so at once."""
        self.is_corrected = True
        if self.holder is not None and self.holder.attempt:
            self.holder.ends_at = min(self.holder.ends_at, self.world.loop.now)

    def acquire(self, shop: Shop, request: Request) -> None:
        self._waiting.append((shop, request))
        self._grant()

    def release(self, call: Call) -> None:
        if self.holder is call:
            self.holder = None
            self._on_release(call)
            self._grant()

    def disconnect(self, shop: Shop) -> None:
        self._waiting = deque(each for each in self._waiting if each[0] is not shop)
        if self.holder is not None and self.holder.shop is shop:
            self.release(self.holder)

    def _grant(self) -> None:
        if self.holder is None and self._waiting:
            shop, request = self._waiting.popleft()
            self.holder = shop.begin(request)
            self.world.loop.schedule_after(LOCK_LIMIT_S, self.release, self.holder)


class Shop(SteppingBank):
    """One instance. An order's outcome takes ``outcome_s``, and fails ``failures`` times or until the correction."""

    def __init__(self, store: Store, directory: Path, env: Env) -> None:
        super().__init__(directory, env)
        self._reports_repeats = store.reports_repeats
        self._store = store
        self._env = env
        self._queue: list[Request] = []
        self._current: Request | None = None
        """The request that waits for the lock or holds it."""
        self._call: Call | None = None

    def prepare(self, txid: TxId, payload: Payload) -> Vote:
        state, _ = self._load_branch(txid)
        vote = super().prepare(txid, payload)
        return RepeatedVote(*vote) if vote and state is BranchState.PREPARED and self._reports_repeats else vote

    def begin(self, request: Request) -> Call:
        """Start the call for which this instance has received the lock."""
        store = self._store
        now = store.world.loop.now
        self._call = call = Call(self, request, now, now + self._env.rng.uniform(*_CALL_S), 0)
        state, payload = self._load_branch(request.txid)
        if state is BranchState.PREPARED and not isinstance(request, Prepare) and not store.is_corrected:
            failures = payload.get("failures", 0)
            if store.failures[request.txid] < failures:
                store.failures[request.txid] += 1
                call.attempt = store.failures[request.txid]
            if call.attempt or not failures:
                call.ends_at = max(call.ends_at, now + payload.get("outcome_s", 0))
        return call

    def run(self, batch: Sequence[Request]) -> Sequence[tuple[Request, Reply]]:
        """Finish the running call if it is due, and queue for the lock again. Failed outcomes go last."""
        self._queue += batch
        replies = self._finish_call()
        now_ms = self._env.wall_ms()
        late = [each for each in self._queue if isinstance(each, Prepare) and each.deadline_ms < now_ms]
        replies += [(each, ParticipantFailed("the deadline has passed")) for each in self._take(late)]
        if self._current is None and self._queue:
            first = min(self._queue, key=lambda each: self._store.failures[each.txid] > 0)
            (self._current,) = self._take([first])
            self._store.acquire(self, first)
        return replies

    def _finish_call(self) -> list[tuple[Request, Reply]]:
        store, call = self._store, self._call
        if call is None or (store.holder is call and store.world.loop.now < call.ends_at):
            return []
        request = call.request
        has_failed = call.attempt or store.holder is not call
        reply = ParticipantFailed("the function has failed or timed out") if has_failed else self._serve(request)
        store.world.log(store.world.loop.current.name, f"ends {request} after {call.ends_at - call.began_at:.2f} s")
        self._call = self._current = None
        store.release(call)
        duplicates = [each for each in self._queue if each == request and type(each) is type(request)]
        answered = [request] if isinstance(request, Prepare) else [request, *self._take(duplicates)]
        return [(each, reply) for each in answered]

    def _take(self, requests: list[Request]) -> list[Request]:
        taken = set(map(id, requests))
        self._queue = [each for each in self._queue if id(each) not in taken]
        return requests

    def due_ms(self) -> int | None:
        if self._current is None:
            return None
        store = self._store
        left_s = 0.0 if store.holder is None else store.holder.ends_at - store.world.loop.now
        least_s = _POLL_S if self._call is None else 0.0
        return self._env.wall_ms() + int(1000 * max(left_s, least_s)) + 1

    def close(self) -> None:
        self._store.disconnect(self)
        super().close()

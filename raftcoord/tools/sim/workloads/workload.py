"""Simulated clients that transfer money between banks and make typical application mistakes.

They repeat requests, propose ABORT during a commit, cancel early, run the prepare phase themselves, and address unknown
participants. ``records`` holds every request and response for the history checker.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from raftcoord._internal.abort_reasons import OLDER_CODE
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.client.transport.deadlines import GRACE_S
from raftcoord.core.protocols.results import fencing_token
from raftcoord.errors import InDoubt, LocalProtocolError, Overloaded, RaftcoordError, Unavailable
from raftcoord.participants.interface import Participant
from raftcoord.tools.history.operations import CallKind, RecordedCall
from raftcoord.tools.sim.checks.invariants import InvariantChecker
from raftcoord.tools.sim.checks.models import FoundingModel
from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.workloads.banks import make_overlapping_transfer
from raftcoord.tools.sim.world.cluster import World
from raftcoord.tools.sim.world.events import emit_note
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import Payload, State, TxId, Verdict

MakePayloads = Callable[[Sequence[str], random.Random], Mapping[str, Payload]]
Audit = Callable[[Mapping[str, Participant]], str]

_RECENT_TXIDS_MAX: Final = 24
_HORIZON_DISTANCE_MS_MAX: Final = 1_000
"""A txid counts as near the horizon if its time is within this distance (ms)."""

_RESPONSE_SLACK_S: Final = 2.0
"""How long a request may exceed its timeout and grace period (s).

This allows for a client that waits for a suspended node or for that node's identity.
"""

_OWN_BRANCHES: Final = ("pg", "my")
"""Names of the branches used by a client that runs the prepare phase itself."""


class Workload:
    """The clients of a simulation. ``Settings`` describes the parameters."""

    def __init__(
        self,
        world: World,
        invariants: InvariantChecker,
        payloads: MakePayloads,
        audit: Audit,
        clients: int,
        gap_s: float,
    ) -> None:
        self.audit = audit
        self._payloads = payloads
        self.records: list[RecordedCall] = []
        """Every request with its result. Times are event sequence numbers, so they are never equal."""
        self._events = 0
        self.outcomes: dict[str, int] = {}
        self.sagas = False
        """Whether clients submit sagas."""
        self.locks: tuple[str, ...] = ()
        """The lock names from which each transaction picks one or two."""
        self.plan: Sequence[Fault] = ()
        """The faults of this run."""
        self._world = world
        self._invariants = invariants
        self._gap_s = gap_s
        self._recent: deque[TxId] = deque(maxlen=_RECENT_TXIDS_MAX)
        self._sent_at_once: list[TxId] = []
        self._stopped = False
        self._open = 0
        self._finishing = False
        self._names = [f"c{number}" for number in range(1, clients + 1)]
        world.clients = list(self._names)

    def start(self) -> None:
        """Start the clients."""
        for name in self._names:
            process, client = self._world.client(name)
            process.spawn(self._run_client(name, process, client, self._world.rng(f"{name} work")), "work")

    def stop(self) -> None:
        """Stop sending new requests."""
        self._stopped = True

    def complete_outstanding_branches(self) -> None:
        """Complete the outstanding client-managed branches, as a restarted program would.

        Do nothing until the clients are idle.
        """
        if not self.is_idle or self._finishing:
            return
        left = [txid for txid in self._invariants.model.outstanding if self._has_outstanding_own_branch(txid)]
        if left:
            self._finishing = True
            process, client = self._world.client("finisher")
            process.spawn(self._complete_all(client, left), "finish")

    def _has_outstanding_own_branch(self, txid: TxId) -> bool:
        return bool(self._invariants.model.outstanding[txid] & set(_OWN_BRANCHES))

    async def _complete_all(self, client: AsyncClient, txids: list[TxId]) -> None:
        for txid in txids:
            await self.complete_branches(client, txid, 5.0)
        self._finishing = False

    @property
    def is_idle(self) -> bool:
        """Whether the workload has been stopped and no request is in flight."""
        return self._stopped and not self._open

    async def _run_client(self, name: str, process: Process, client: AsyncClient, rng: random.Random) -> None:
        often = (
            self._transfer,
            self._transfer,
            self._transfer,
            self._transfer,
            self._coordinate_as_caller,
            self._coordinate_as_caller,
            self._query_recent,
            self._query_recent,
        )
        kinds = (
            *often,
            self._reuse_txid,
            self._reuse_txid,
            self._commit_unprepared_branch,
            self._send_burst,
            self._query_near_horizon,
        )
        while True:
            await asyncio.sleep(rng.expovariate(1 / self._gap_s))
            if self._stopped:
                return
            task = process.spawn(self._track_in_flight(rng.choice(kinds)(name, client, rng)), "request")
            if rng.random() < (0.3 if self.locks else 0.05):  # the program exits without awaiting the response
                await asyncio.sleep(rng.random() * 0.02)
                task.cancel()
            elif rng.random() < 0.7:
                await asyncio.wait((task,))

    def _draw_timeout(self, rng: random.Random) -> float:
        return rng.uniform(0.2, 3.0)

    async def _track_in_flight(self, work: Awaitable[None]) -> None:
        self._open += 1
        try:
            await work
        finally:
            self._open -= 1

    async def _report_errors(self, work: Awaitable[None]) -> None:
        """Report an exception in ``work``, because its task is not awaited."""
        try:
            await work
        except Exception as error:
            if not self._world.loop.is_closed():  # the end of the run closes the coroutines of killed processes
                self._world.broken(f"{self._world.loop.current.name}: {error!r}")

    # -- client actions ------------------------------------------------------------------------------------------------

    async def _transfer(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        txid = self._new_txid(name, rng)
        payloads = self._payloads(self._world.banks, rng)
        self._invariants.submitted[txid] = tuple(payloads)
        await self._submit(name, client, rng, txid, payloads)

    async def _submit(
        self, name: str, client: AsyncClient, rng: random.Random, txid: TxId, payloads: Mapping[str, Payload]
    ) -> None:
        wait = "completed" if rng.random() < 0.2 else "decided"
        timeout = self._draw_timeout(rng)
        submit: Any = client.saga if self.sagas else client.submit
        how: dict[str, Any] = {"timeout": timeout, "txid": txid, "wait": wait}
        if self.locks and rng.random() < 0.7:
            how["locks"] = rng.sample(self.locks, rng.choice((1, 1, 2)))
            self._invariants.locks[txid] = frozenset(how["locks"])
            if txid[-1] % 2:
                payloads = self._add_fences(payloads, how["locks"])
        outcome = await self._send_and_record(name, "submit", txid, None, timeout, lambda: submit(payloads, **how))
        if outcome is not None and outcome.committed:
            self._invariants.on_submitted(name, txid, payloads)

    def _add_fences(self, payloads: Mapping[str, Payload], locks: Sequence[str]) -> dict[str, Payload]:
        """Return the payloads with a fence operation for each lock, using a placeholder for the token."""
        fences = [{"op": "fence", "key": lock, "token": fencing_token()} for lock in locks]
        banks = self._invariants.locking
        return {name: [*fences, *payload] if name in banks else payload for name, payload in payloads.items()}

    async def _coordinate_as_caller(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        txid = self._new_txid(name, rng)
        verdict = Verdict.COMMIT if rng.random() < 0.7 else Verdict.ABORT
        if rng.random() < 0.5:
            await asyncio.sleep(rng.random() * 0.05)  # the first phase, during which others can ask for an ABORT
        await self._decide(name, client, txid, verdict, self._draw_timeout(rng), rng)

    async def _decide(
        self, name: str, client: AsyncClient, txid: TxId, verdict: Verdict, timeout: float, rng: random.Random
    ) -> None:
        branches = _OWN_BRANCHES if verdict is Verdict.COMMIT else ()
        outcome = await self._send_and_record(
            name, "decide", txid, verdict, timeout, lambda: client.decide(txid, verdict, branches, timeout=timeout)
        )
        if outcome is not None and outcome.committed:
            await asyncio.sleep(rng.random() * 0.5)
            await self.complete_branches(client, txid, 2.0)

    async def _send_burst(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Send a burst of decisions, either in one batch or faster than the ledger is flushed."""
        if rng.random() < 0.7:
            await self._send_commit_batch(name, client, rng)
            return
        for _ in range(rng.randrange(5, 30)):
            asyncio.get_running_loop().create_task(
                self._track_in_flight(self._send_burst_abort(name, client, self._new_txid(name, rng)))
            )
            await asyncio.sleep(rng.uniform(0.0005, 0.003))

    async def _send_commit_batch(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Send several COMMITs in one write, so that the node proposes them together (node/handlers/decisions.py).

        The batch sometimes contains a txid twice, or repeats a txid from an earlier batch. Sometimes a second client
        concurrently proposes ABORT for one of the transactions.
        """
        txids = [self._new_txid(name, rng)]  # only one goes into ``_recent``, so transfers are not evicted
        txids += [TxId.new(txids[0].ms, rng.randbytes(10)) for _ in range(rng.randrange(2, 8))]
        rng.shuffle(txids)
        if rng.random() < 0.3:
            again = rng.choice(self._sent_at_once if self._sent_at_once and rng.random() < 0.3 else txids)
            self._invariants.on_reuse(again)
            txids.insert(rng.randrange(len(txids)), again)
        self._sent_at_once.append(rng.choice(txids))
        timeout = self._draw_timeout(rng)
        async with self._world.create_extra_client(rng.choice(self._world.nodes)) as other:
            asked = [(name, client, txid, Verdict.COMMIT) for txid in txids]
            if rng.random() < 0.5:
                with suppress(RaftcoordError):
                    await other.cluster_id(timeout=0.2)  # connect first, or the ABORT would always come too late
                asked.insert(0, ("another", other, rng.choice(txids), Verdict.ABORT))
            await asyncio.gather(*[self._decide(*each, timeout, rng) for each in asked])

    async def _send_burst_abort(self, name: str, client: AsyncClient, txid: TxId) -> None:
        await self._send_and_record(
            name,
            "decide",
            txid,
            Verdict.ABORT,
            1.0,
            lambda: client.decide(txid, Verdict.ABORT, reason="a batch", timeout=1.0),
        )

    async def complete_branches(
        self, client: AsyncClient, txid: TxId, timeout: float, branches: Sequence[str] | None = _OWN_BRANCHES
    ) -> None:
        """Mark ``branches`` as complete, and ignore any RaftcoordError.

        ``branches`` defaults to the branches that the client prepares itself. Pass None to mark all of the
        transaction's branches.
        """
        self._invariants.completed_by_caller.update((txid, branch) for branch in branches or _OWN_BRANCHES)
        with suppress(RaftcoordError):
            await client.complete(txid, branches, timeout=timeout)

    async def _query_recent(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        if not self._recent:
            return
        txid = rng.choice(self._recent)
        if rng.random() < 0.1:  # complete an unknown branch, possibly of an undecided transaction
            await self.complete_branches(client, txid, 1.0, ("elsewhere",))
            return
        timeout = self._draw_timeout(rng)
        if rng.random() < 0.4:
            await self._send_and_record(
                name, "resolve", txid, None, timeout, lambda: client.resolve(txid, timeout=timeout)
            )
        else:
            await self._send_and_record(
                name, "status", txid, None, timeout, lambda: client.status(txid, timeout=timeout)
            )

    async def _query_near_horizon(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Query a transaction just below or above the horizon."""
        horizon_ms = self._invariants.horizon.horizon_ms
        if not horizon_ms:
            return
        ahead_ms = rng.randrange(-60, 120)
        if ahead_ms % 3 == 0:  # the first millisecond above the horizon
            ahead_ms = 0
        txid = TxId.new(horizon_ms + ahead_ms, rng.randbytes(10))
        near = [known for known in self._recent if abs(known.ms - horizon_ms) < _HORIZON_DISTANCE_MS_MAX]
        if near and rng.random() < 0.5:
            txid = min(near, key=lambda known: abs(known.ms - horizon_ms))
        if rng.random() < 0.3:
            await self._send_and_record(name, "resolve", txid, None, 1.0, lambda: client.resolve(txid, timeout=1.0))
        else:
            await self._send_and_record(name, "status", txid, None, 1.0, lambda: client.status(txid, timeout=1.0))

    async def _reuse_txid(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Make a second client submit a transaction with a txid that is already in use.

        The first submission is either recent or concurrent. The two submissions usually have different payloads.
        """
        submitted = [txid for txid in self._recent if txid in self._invariants.submitted]
        if not submitted or rng.random() < 0.5:
            await self._submit_same_txid_concurrently(name, client, rng)
            return
        txid = rng.choice(submitted[-3:])
        self._invariants.on_reuse(txid)
        await self._submit_elsewhere(rng, txid, self._payloads(self._world.banks, rng))

    async def _submit_same_txid_concurrently(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Submit the same txid from two clients concurrently, possibly with different participants.

        At most one COMMIT can result.
        """
        txid = self._new_txid(name, rng)
        self._invariants.on_reuse(txid)
        payloads = self._payloads(self._world.banks, rng)
        kind = rng.random()
        theirs = payloads if kind < 0.3 else self._payloads(self._world.banks, rng)
        if kind > 0.6:
            theirs = make_overlapping_transfer(payloads, self._world.banks, rng) or theirs
        other = asyncio.get_running_loop().create_task(self._submit_elsewhere(rng, txid, theirs))
        await self._submit(name, client, rng, txid, payloads)
        await other

    async def _submit_elsewhere(self, rng: random.Random, txid: TxId, payloads: Mapping[str, Payload]) -> None:
        async with self._world.create_extra_client(rng.choice(self._world.nodes)) as other:
            await self._submit("another", other, rng, txid, payloads)

    async def _commit_unprepared_branch(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        """Occasionally commit a branch that was never prepared. The ledger must record this as damage."""
        if rng.random() < 0.8:
            return
        txid = self._new_txid(name, rng)
        self._invariants.committed_unprepared.add(txid)
        branches = (rng.choice(self._world.banks),)
        await self._send_and_record(
            name,
            "decide",
            txid,
            Verdict.COMMIT,
            2.0,
            lambda: client.decide(txid, Verdict.COMMIT, branches, timeout=2.0),
        )

    # -- recording -----------------------------------------------------------------------------------------------------

    async def _send_and_record(
        self,
        name: str,
        kind: str,
        txid: TxId,
        asked: Verdict | None,
        timeout: float,
        send: Callable[[], Awaitable[Any]],
    ) -> Any:
        """Send a request, then record and check its response and duration. Return the response, or None on error."""
        since, began = len(self._invariants.log) - 1, self._world.loop.now
        operation = RecordedCall(name, CallKind(kind), txid, self._next_event_number(), asked)
        self.records.append(operation)
        answer = None
        self._log_event(name, f"asks: {kind}{f' {asked.name}' if asked is not None else ''}", txid)
        try:
            answer = await send()
            outcome = str(answer.state)
            self._log_event(name, f"receives: {answer.state} (term {answer.term}, index {answer.index})", txid)
            state = answer.state
            if state is State.FORGOTTEN and answer.code == OLDER_CODE:  # the cluster can still decide it
                state = State.UNDECIDED
                is_older = txid.ms < self._invariants.ledger_model[FoundingModel].founded_ms
                self._invariants.require(is_older, "one outcome", f"{name} received: {answer.reason}", txid)
            operation.complete(self._next_event_number(), state, answer.term, answer.index)
            self._invariants.on_answer(name, txid, state, answer.term, answer.index, since)
        except (Unavailable, Overloaded, LocalProtocolError) as error:
            outcome = type(error).__name__
            self._log_event(name, f"receives: {outcome}: {error}", txid)
            if kind in ("status", "resolve") and isinstance(error, LocalProtocolError):
                self._invariants.on_query_rejected(name, txid, str(error), since)
            if kind != "decide" or not isinstance(error, LocalProtocolError):
                operation.mark_not_attempted(self._next_event_number())
                if kind == "submit" or asked is Verdict.COMMIT:  # after a refused ABORT, another program may commit
                    self._invariants.on_not_attempted(txid)
        except InDoubt as error:
            outcome = "InDoubt"
            self._log_event(name, f"receives: {outcome}: {error}", txid)
        except asyncio.CancelledError:
            outcome = "gave up"
            self._log_event(name, f"gives up: {kind}", txid)
        self._count(f"{kind} {outcome}")
        took = self._world.loop.now - began
        in_time = took <= timeout + GRACE_S + _RESPONSE_SLACK_S
        what = f"{name} has waited {took:.2f} s for its {kind}, whose timeout was {timeout:.2f} s"
        self._invariants.require(in_time, "late", what, txid)
        return answer

    def _count(self, what: str) -> None:
        self.outcomes[what] = self.outcomes.get(what, 0) + 1

    def _log_event(self, name: str, what: str, txid: TxId) -> None:
        """Add a client's request or response to the timeline."""
        emit_note(self._world.events, name, what, txid)

    def _next_event_number(self) -> int:
        self._events += 1
        return self._events

    def _new_txid(self, name: str, rng: random.Random) -> TxId:
        """Generate a txid from the client machine's clock."""
        ahead_ms = self._world.machines[name].offset_ms
        txid = TxId.new(self._world.now_ms + ahead_ms, rng.randbytes(10))
        self._recent.append(txid)
        return txid

"""The callers of sim/bookings.py, and the checks of their results.

    once per key      an order commits at most once, and all its callers get the same outcome and results
    not declined      an order that has enough seats and no competitor is not declined
    applied           ``wait="completed"`` returns before its timeout only if every participant has applied the outcome

Each call runs in a new process, which may be killed. An order with a key or txid is sent by several callers, through
different nodes, until it has an outcome. Half of the keys have no time, and may run again once they have expired. A
last caller may pass another time, and must be refused.
"""

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from typing import Any, Final

from raftcoord.api.key_txids import compute_key_digest
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.core.protocols.results import fencing_token
from raftcoord.core.tables.version import DIGESTS_VERSION
from raftcoord.errors import (
    AbortCause,
    ForgottenTxid,
    FutureTxid,
    InDoubt,
    KeyReused,
    Overloaded,
    RaftcoordError,
    Unavailable,
)
from raftcoord.tools.sim.checks.models import HorizonModel, KeyTimesModel, ModelDecision, VersionModel
from raftcoord.tools.sim.workloads.workload import Workload
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import Outcome, Payload, TxId, Verdict

SEATS: Final = 2
"""The seats of each trip at each participant. A booking of one seat could commit twice."""

_POLL_S: Final = 0.02
_TIMEOUTS_S: Final = (0.6, 4.0, 4.0)
"""A slow participant can exceed the short timeout."""
_TIMEOUT_SLACK_S: Final = 0.05
"""A call that returns this close to its timeout counts as timed out."""


@dataclass
class Order:
    """A request for seats, and the result that its callers have received."""

    name: str
    kind: str
    """The option that identifies or retries the order: "key", "txid", "attempts" or "plain" for none."""
    payloads: dict[str, Payload]
    options: dict[str, Any]
    may_be_declined: bool
    outcome: Outcome | None = None
    committed: TxId | None = None
    is_forgotten: bool = False
    has_other_time: bool = False


class BookingWorkload(Workload):
    """A workload whose orders usually need the last seats of a trip."""

    order_kinds: tuple[str, ...] = ("key", "key", "key", "txid", "attempts", "plain")

    def start(self) -> None:
        """Start the clients, and check each commit."""
        self._orders: dict[str, Order] = {}
        self._numbers = count(1)
        self._invariants.on_decided = self._check_decision
        super().start()

    async def _run_client(self, name: str, process: Process, client: AsyncClient, rng: random.Random) -> None:
        while not self._stopped:
            # Until the cluster has raised its version, it cannot recognize a repeat.
            if self._invariants.ledger_model[VersionModel].version >= DIGESTS_VERSION:
                trip = f"trip-{next(self._numbers)}"
                has_competitor = rng.random() < 0.2
                for _ in range(2 if has_competitor else 1):
                    order = self._draw_order(trip, has_competitor, rng)
                    process.spawn(self._track_in_flight(self._report_errors(self._place(order, rng))), "order")
            await asyncio.sleep(rng.expovariate(1 / self._gap_s))

    def _draw_order(self, trip: str, has_competitor: bool, rng: random.Random) -> Order:
        name = f"order-{next(self._numbers)}"
        seats = rng.choice((1, SEATS, SEATS, SEATS))
        participants = rng.sample(self._world.banks, rng.choice((2, 3)))
        payloads = {each: {"order": name, "name": trip, "amount": -seats} for each in participants}
        is_too_large = rng.random() < 0.15
        if is_too_large:
            payloads[rng.choice(participants)]["amount"] = -SEATS - 1

        kind = rng.choice(self.order_kinds)
        options: dict[str, Any] = {}
        if kind == "key":
            created_ms = rng.choice((self._world.now_ms, None))
            options.update(key=name, created_ms=created_ms, attempts=rng.choice((1, 3)), results=rng.random() < 0.5)
        elif kind == "txid":
            options.update(txid=TxId.new(self._world.now_ms, rng.randbytes(10)))
        elif kind == "attempts":
            options.update(attempts=3)
        if not self.sagas and rng.random() < 0.4:
            options.update(locks=[trip])
            for each in rng.sample(participants, rng.randrange(3)):
                payloads[each]["token"] = fencing_token()
        self._orders[name] = Order(name, kind, payloads, options, has_competitor or is_too_large)
        return self._orders[name]

    async def _place(self, order: Order, rng: random.Random) -> None:
        if order.kind in ("attempts", "plain"):  # a repeat would be another order
            await self._run_caller(order, rng)
            return
        await asyncio.gather(*[self._run_caller(order, rng) for _ in range(rng.randint(1, 3))])
        await self._run_caller(order, rng)
        while order.outcome is None and not order.is_forgotten:
            await self._run_caller(order, rng)
        if order.kind == "key" and self._keys.times_ms.get(compute_key_digest(order.name)) and rng.random() < 0.5:
            order.options = {**order.options, "created_ms": self._world.now_ms}
            order.has_other_time = True
            await self._run_caller(order, rng)

    @property
    def _keys(self) -> KeyTimesModel:
        return self._invariants.ledger_model[KeyTimesModel]

    def _may_run_again(self, order: Order) -> bool:
        """Return whether nothing protects a repeat any more: its key has expired, and it lacks the first time."""
        lacks_time = order.has_other_time or order.options.get("created_ms") is None
        return lacks_time and compute_key_digest(order.name) in self._keys.expired

    async def _run_caller(self, order: Order, rng: random.Random) -> None:
        """Start a process that sends the order, and wait until it has finished or is killed."""
        await asyncio.sleep(rng.random() * rng.choice((0.005, 0.5)))
        world = self._world
        name = f"caller-{next(self._numbers)}"
        process, client = world.client(name, at=rng.choice(("", rng.choice(world.nodes))))
        call = process.spawn(self._report_errors(self._call(name, client, order, rng)), "call")
        is_killed = not self._stopped and rng.random() < 0.2
        killed_at = world.loop.now + rng.random() if is_killed else float("inf")
        while not call.done() and world.loop.now < killed_at:  # noqa: ASYNC110 - it is another process
            await asyncio.sleep(_POLL_S)
        if not call.done():
            self._count("caller killed")
        world.kill(name)

    async def _call(self, name: str, client: AsyncClient, order: Order, rng: random.Random) -> None:
        world = self._world
        timeout = max(_TIMEOUTS_S) if self._stopped else rng.choice(_TIMEOUTS_S)
        wait = rng.choice(("decided", "completed"))
        deadline = world.loop.now + timeout
        world.log(name, f"submits {order.name} with {order.options}, wait {wait}, timeout {timeout}")
        try:
            outcome = await self._send_order(client, order, timeout, wait, rng)
        except KeyReused as error:
            self._count("key KeyReused")
            is_expected = order.has_other_time or self._may_run_again(order)
            self._invariants.require(is_expected, "not declined", f"{name} received {error!r}")
            return
        except (Unavailable, Overloaded, InDoubt, ForgottenTxid, FutureTxid) as error:
            world.log(name, f"receives: {error!r}")
            self._count(f"{order.kind} {type(error).__name__}")
            # A horizon in the future can refuse the present for longer than the run lasts.
            is_refusing = self._invariants.ledger_model[HorizonModel].horizon_ms > world.now_ms
            # So can the time that a majority of wrong clocks has bound.
            wrong_clocks = sum(bool(world.machines[node].were_ms) for node in world.nodes)
            is_refusing |= isinstance(error, FutureTxid) and 2 * wrong_clocks > len(world.nodes)
            order.is_forgotten |= isinstance(error, ForgottenTxid) or is_refusing
            if self._keys.gap is not None:  # the simulated callers never drop a key's time, so this is safe
                with suppress(RaftcoordError):
                    self._count(f"keys allowed after {await client.admin.allow_keys(timeout=timeout)}")
            return
        self._log_event(name, f"receives: {outcome.state} {outcome.reason}", outcome.txid)
        self._count(f"{order.kind} {outcome.state}")
        self._check_outcome(name, order, outcome)
        if wait == "completed" and world.loop.now < deadline - _TIMEOUT_SLACK_S:
            self._count("completed in time")
            self._invariants.require(
                not outcome.outstanding, "applied", f"{name} has stopped waiting early", outcome.txid
            )
            self._invariants.on_completed(name, outcome.txid, self._list_awaited(order, outcome))

    async def _send_order(
        self, client: AsyncClient, order: Order, timeout: float, wait: str, rng: random.Random
    ) -> Outcome:
        submit: Any = client.saga if self.sagas else client.submit
        outcome: Outcome = await submit(order.payloads, timeout=timeout, wait=wait, **order.options)
        return outcome

    # -- checks --------------------------------------------------------------------------------------------------------

    def _list_awaited(self, order: Order, outcome: Outcome) -> list[str]:
        """Return the participants that ``wait="completed"`` covers.

        If a node aborts a txid that a duplicate runs at another node, the decision omits the participants that only the
        duplicate has asked. A call with a key also waits for those, but a call with a txid does not.
        """
        if order.kind == "txid" and not outcome.committed and outcome.cause is not AbortCause.DECIDED_ELSEWHERE:
            return sorted(self._invariants.model.decided[outcome.txid].branches)
        return list(order.payloads)

    def _check_decision(self, txid: TxId, decision: ModelDecision) -> None:
        if decision.verdict is not Verdict.COMMIT:
            return
        for payload in self._invariants.list_accepted_payloads(txid, min(decision.branches)):
            order = self._orders[payload["order"]]
            if self._may_run_again(order):
                continue
            is_first = order.committed in (None, txid)
            self._invariants.require(is_first, "once per key", f"{order.name} also committed {order.committed}", txid)
            self._invariants.require(
                order.outcome is None, "once per key", f"{order.name} commits after {order.outcome}", txid
            )
            order.committed = txid

    def _check_outcome(self, name: str, order: Order, outcome: Outcome) -> None:
        invariants = self._invariants
        txid = outcome.txid
        invariants.on_answer(name, txid, outcome.state, outcome.term, outcome.index)
        if outcome.committed:
            invariants.on_submitted(name, txid, order.payloads)
        if order.outcome is None:
            order.outcome = outcome
        if self._may_run_again(order):
            self._count("key expired")
            return
        received = f"{name} received {outcome.state} for {order.name}"
        invariants.require(not order.has_other_time, "once per key", f"{received} under another time", txid)
        final = order.committed or order.outcome.txid
        invariants.require(txid == final, "once per key", f"{received}, whose outcome is that of {final}", txid)
        names = order.payloads.keys() if outcome.committed and order.options.get("results") else set()
        has_results = (outcome.results or {}).keys() == names and outcome.results == order.outcome.results
        invariants.require(has_results, "once per key", f"{received} with the results {outcome.results}", txid)

        is_temporary = outcome.cause is not None and outcome.cause.retryable
        may_abort = order.kind != "key" if is_temporary else order.may_be_declined
        invariants.require(outcome.committed or may_abort, "not declined", f"{received}: {outcome.reason}", txid)

"""The callers of sim/orders.py. They use the default number of attempts, and never repeat a call that has failed."""

import asyncio
import random
from itertools import count
from typing import Any, Final

from raftcoord.api.key_txids import SubmitKey
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import InDoubt, Unavailable
from raftcoord.tools.sim.checks.charges import STEP_TRIES, ChargeChecks, Order
from raftcoord.tools.sim.checks.models import VersionModel
from raftcoord.tools.sim.workloads.workload import Workload
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import Payload, TxId

_SAGA_TIMEOUT_S: Final = 20.0
"""The documented default. A saga with this timeout does not pass it."""

_TIMEOUTS_S: Final = (5.0, _SAGA_TIMEOUT_S, _SAGA_TIMEOUT_S)
_DELAYS_MS: Final = (0, 0, 100, 300, 600)
_SLOW_DELAY_MS: Final = 3_500
"""A step that outlasts an orphaned branch's wait and search."""

_KEY_TXIDS: Final = 5
"""How many of a key's txids are watched. The check "one key" fails before a later one is used."""

_POLL_S: Final = 0.02


class OrderWorkload(Workload):
    """Each client places orders without waiting for the earlier ones. Some calls run in a separate process."""

    def start(self) -> None:
        """Start the clients and the checks."""
        self._numbers = count(1)
        self._checks = ChargeChecks(self._world, self._count)
        super().start()

    async def _run_client(self, name: str, process: Process, client: AsyncClient, rng: random.Random) -> None:
        while not self._stopped:
            if self._invariants.ledger_model[VersionModel].version == NEWEST:
                placing = self._place(name, client, random.Random(rng.random()))
                process.spawn(self._track_in_flight(self._report_errors(placing)), "order")
            await asyncio.sleep(rng.expovariate(1 / self._gap_s))

    def _draw_payloads(self, order: str, rng: random.Random) -> dict[str, Payload]:
        """Generate a transfer from the first participant to the last. One of its steps may cause trouble."""
        names = rng.sample(self._world.banks, rng.choice((2, 3)))
        plain = {"order": order, "name": "s0", "amount": 0, "failures": 0, "is_refused": False}
        payloads: dict[str, Any] = {name: {**plain, "delay_ms": rng.choice(_DELAYS_MS)} for name in names}
        payloads[names[0]]["amount"] = -1
        payloads[names[-1]]["amount"] = 1
        troubles: list[dict[str, Any]] = [
            {"delay_ms": _SLOW_DELAY_MS},
            {"failures": rng.randrange(1, STEP_TRIES), "delay_ms": 0},
            {"failures": rng.choice((1, 1_000))},
            {"is_refused": True},
        ]
        if rng.random() < 0.6:
            payloads[rng.choice(names)].update(rng.choice(troubles))
        return payloads

    async def _place(self, name: str, client: AsyncClient, rng: random.Random) -> None:
        order_name = f"order-{next(self._numbers)}"
        order = self._checks.add_order(order_name, self._draw_payloads(order_name, rng), rng.choice(_TIMEOUTS_S))
        options = self._draw_options(order, rng)
        if rng.random() < 0.25:
            calls = [self._call_in_new_process(order, options, 0.0, rng.uniform(0.0, rng.choice((1.5, 6.0))))]
        else:
            calls = [self._call(name, client, order, options)]
        if options.keys() & {"key", "txid"} and rng.random() < 0.3:
            calls.append(self._call_in_new_process(order, options, rng.uniform(0.0, 0.3), None))
        await asyncio.gather(*calls)

    def _draw_options(self, order: Order, rng: random.Random) -> dict[str, Any]:
        options: dict[str, Any] = {}
        if not self.sagas or order.timeout_s != _SAGA_TIMEOUT_S:
            options["timeout"] = order.timeout_s
        if rng.random() < 0.3:
            options["wait"] = rng.choice(("decided", "completed"))
        match rng.choice(("key", "key", "txid", "plain")):
            case "key":
                key = SubmitKey(order.name, self._world.now_ms)
                options.update(key=key.key, created_ms=key.created_ms)
                if not self.sagas:  # a submit's reservations are invisible outside, so it has several by default
                    options["attempts"] = 1
                for number in range(_KEY_TXIDS):
                    self._checks.add_txid(order, key.txid(number))
            case "txid":
                options["txid"] = self._generate_txid(order)
        return options

    def _generate_txid(self, order: Order) -> TxId:
        txid = TxId.new(self._world.now_ms, self._world.rng(f"txid {next(self._numbers)}").randbytes(10))
        self._checks.add_txid(order, txid)
        return txid

    async def _call_in_new_process(
        self, order: Order, options: dict[str, Any], after_s: float, life_s: float | None
    ) -> None:
        """Start a caller after ``after_s``. If it has a ``life_s``, kill it after that time, or when a node dies."""
        await asyncio.sleep(after_s)
        world = self._world
        name = f"caller-{next(self._numbers)}"
        process, client = world.client(name)
        call = process.spawn(self._report_errors(self._call(name, client, order, options)), "call")
        began = world.loop.now
        nodes = [world.machines[node].process for node in world.nodes if world.machines[node].is_running]

        def must_die() -> bool:
            has_lost_node = any(node is not None and not node.alive for node in nodes)
            return life_s is not None and (has_lost_node or world.loop.now >= began + life_s)

        while not call.done() and not must_die():  # noqa: ASYNC110 - it is another process
            await asyncio.sleep(_POLL_S)
        if not call.done():
            self._count("caller killed")
            order.record_death(name, world.loop.now)
        world.kill(name)

    async def _call(self, name: str, client: AsyncClient, order: Order, options: dict[str, Any]) -> None:
        order.record_call(name)
        self._world.log(name, f"places {order.name} with {options}: {order.payloads}")
        client._requests.executor()._new_txid = lambda: self._generate_txid(order)  # called before the first await
        submit: Any = client.saga if self.sagas else client.submit
        try:
            outcome = await submit(order.payloads, **options)
        except (Unavailable, InDoubt) as error:
            self._world.log(name, f"receives for {order.name}: {error!r}")
            self._count(f"order {type(error).__name__}")
            self._checks.on_error(order, name, error)
        else:
            self._log_event(name, f"receives: {outcome.state} {outcome.reason}", outcome.txid)
            self._count(f"order {outcome.state}")
            self._invariants.on_answer(name, outcome.txid, outcome.state, outcome.term, outcome.index)
            if outcome.committed:
                self._invariants.on_submitted(name, outcome.txid, order.payloads)
        order.waiting.discard(name)

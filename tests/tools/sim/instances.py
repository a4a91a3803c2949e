"""Simulator settings in which one, two or four instances of a participant take turns through one lock (shop.py).

Run with ``raftcoord sim run --seeds 0:100 --settings tests.tools.sim.instances:four`` in the repository's root, or with
``:one``, ``:two`` or ``:sagas``. Each seed draws a Story. Some orders are refused, and some reach several nodes.

    voter finishes    see checks/voter_check.py
    unrelated         an ordinary order succeeds, unless a fault or a call that nobody could prevent is in its way
    a tenth           after their first tries, failing outcomes hold the lock for at most a tenth of the time
    liveness          every order is complete soon after the correction
    together          the total of the money is unchanged
"""

import asyncio
import random
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, ClassVar, Final

from raftcoord.api import operations
from raftcoord.api.key_txids import SubmitKey
from raftcoord.client.asynchronous import AsyncClient
from raftcoord.core.tables.version import NEWEST
from raftcoord.errors import InDoubt, Unavailable
from raftcoord.tools.sim.checks.models import VersionModel
from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.runs.simulation import Settings
from raftcoord.tools.sim.sagas import SteppingBank, audit
from raftcoord.tools.sim.workloads.workload import Workload
from raftcoord.tools.sim.world.loop import Process
from raftcoord.types import Payload
from tests.tools.sim.shop import LOCK_LIMIT_S, Call, Store

UNTIL_CORRECTED: Final = 1_000_000
SHARE_MAX: Final = 0.1

_TIMEOUT_S: Final = 5.0
_HARMLESS_S: Final = 2.0
"""One call of this duration leaves every other order enough time."""
_FIRST_TRIES: Final = 4
"""The tries that need no pause. They are allowed again after each fault, because a pause is not stored."""
_RECOVERY_S: Final = 3.0
"""How long after a fault's end an order may fail."""
_TROUBLE_AT_S: Final = 2.0
_OPERATOR_AFTER_S: Final = 3.0
_SHORT_PAUSE_COST_S: Final = 0.5
"""If one attempt of all failing outcomes takes at most this long, the pause ends soon enough without an operator."""


@dataclass(frozen=True)
class Story:
    """The troubles of one run.

    Attributes:
        troubled: The number of orders whose outcome takes ``outcome_s``, and fails ``failures`` times.
        freeze_s: How long one instance is frozen, preferably while it holds the lock.
        duplicated: The share of the orders that are sent to several nodes.
    """

    troubled: int = 0
    outcome_s: float = 0.0
    failures: int = UNTIL_CORRECTED
    freeze_s: float = 0.0
    duplicated: float = 0.0
    reports_repeats: bool = True


def draw_story(rng: random.Random) -> Story:
    stories = (
        Story(),
        Story(rng.choice((1, 3, 20)), 0.01),
        Story(rng.choice((1, 3, 20)), _SHORT_PAUSE_COST_S),
        Story(rng.choice((1, 1, 3)), _HARMLESS_S),
        Story(1, LOCK_LIMIT_S, failures=rng.choice((1, UNTIL_CORRECTED))),
        Story(rng.choice((1, 2)), rng.choice((1.5, 7.0)), failures=0),
        Story(freeze_s=rng.choice((6.0, 25.0))),
    )
    return replace(rng.choice(stories), duplicated=rng.choice((0.0, 0.3, 0.8)), reports_repeats=rng.random() < 0.6)


class ShopWorkload(Workload):
    """Clients that place orders at a steady rate, and an operator who corrects the failures when the faults stop."""

    story: ClassVar[Story | None] = None
    """The story of every seed, or None to draw one."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._story = self.story or draw_story(self._world.rng("story"))
        self._store = Store(self._world, self._on_release, reports_repeats=self._story.reports_repeats)
        self._world.factories["shop"] = self._store.open
        self._numbers = count(1)
        self._troubled_left = self._story.troubled
        self._excuses: list[tuple[float, float]] = []
        """The periods in which an ordinary order may fail."""
        self._retried_s = 0.0

    def start(self) -> None:
        world, story = self._world, self._story
        world.log("world", str(story))
        self._excuses += [(fault.at, fault.until + _RECOVERY_S) for fault in self.plan if self._may_fail_orders(fault)]
        if story.freeze_s or story.troubled * story.outcome_s >= LOCK_LIMIT_S:  # the voter may seem lost
            world.voter_check.is_enabled = False
        if story.freeze_s:
            world.loop.schedule_after(_TROUBLE_AT_S, self._freeze_holder)
        super().start()

    def _may_fail_orders(self, fault: Fault) -> bool:
        has_others = "shop.2" in self._world.serves
        return not (has_others and fault.kind == "stop-instance")

    def _freeze_holder(self) -> None:
        world, holder = self._world, self._store.holder
        if self._stopped:
            return
        if holder is None:
            world.loop.schedule_after(0.02, self._freeze_holder)
            return
        name = next(name for name in world.serves if world.machines[name].participant is holder.shop)
        world.pause(name)
        world.loop.schedule_after(self._story.freeze_s, world.resume, name)
        blocked_s = min(self._story.freeze_s, LOCK_LIMIT_S) if "shop.2" in world.serves else self._story.freeze_s
        self._excuses.append((world.loop.now, world.loop.now + blocked_s))

    def stop(self) -> None:
        super().stop()
        self._store.correct()
        if self._story.failures and self._story.troubled * self._story.outcome_s > _SHORT_PAUSE_COST_S:
            self._world.run(self._start_operator)

    def _start_operator(self) -> None:
        process, client = self._world.client("operator")
        process.spawn(self._report_errors(self._retry_outcomes(client)), "retry")

    async def _retry_outcomes(self, client: AsyncClient) -> None:
        await asyncio.sleep(_OPERATOR_AFTER_S)
        await client.admin.ask_each(operations.RETRY_OUTCOMES, "shop", ())

    # -- orders --------------------------------------------------------------------------------------------------------

    async def _run_client(self, name: str, process: Process, client: AsyncClient, rng: random.Random) -> None:
        while not self._stopped:
            if self._invariants.ledger_model[VersionModel].version == NEWEST:
                placing = self._place(client, random.Random(rng.random()))
                process.spawn(self._track_in_flight(self._report_errors(placing)), "order")
            await asyncio.sleep(rng.expovariate(1 / self._gap_s))

    async def _place(self, client: AsyncClient, rng: random.Random) -> None:
        world, story = self._world, self._story
        amount = rng.choice((-1, 1))
        is_refused = rng.random() < 0.3
        payloads: dict[str, Any] = {
            "shop": {"name": "s0", "amount": amount},
            "payment": "refuse" if is_refused else {"name": "s0", "amount": -amount},
        }
        if self._troubled_left and world.loop.now >= _TROUBLE_AT_S:
            self._troubled_left -= 1
            payloads["shop"].update(outcome_s=story.outcome_s, failures=story.failures)
        key = SubmitKey(f"order-{next(self._numbers)}", world.now_ms)
        self._invariants.submitted[key.txid(0)] = tuple(payloads)

        async def send_to(node: str) -> None:
            async with world.create_extra_client(node) as other:
                await asyncio.sleep(rng.random() * rng.choice((0.001, 0.03)))
                await self._send(other, key, payloads)

        if rng.random() < story.duplicated:
            await asyncio.gather(*map(send_to, rng.sample(world.nodes, rng.choice((2, 2, 3)))))
        else:
            await self._send(client, key, payloads)

    async def _send(self, client: AsyncClient, key: SubmitKey, payloads: dict[str, Payload]) -> None:
        began = self._world.loop.now
        submit: Any = client.saga if self.sagas else client.submit
        try:
            outcome = await submit(payloads, key=key.key, created_ms=key.created_ms, attempts=1, timeout=_TIMEOUT_S)
        except (Unavailable, InDoubt) as error:
            failure = repr(error)
        else:
            self._invariants.on_answer(key.key, outcome.txid, outcome.state, outcome.term, outcome.index)
            is_expected = outcome.committed or payloads["payment"] == "refuse"
            failure = "" if is_expected else outcome.reason
        self._count("order failed" if failure else "order succeeded")
        if failure and not self._is_excused(began):
            self._invariants.report_violation("unrelated", f"{key.key} has failed: {failure}", key.txid(0))

    # -- checks --------------------------------------------------------------------------------------------------------

    def _is_excused(self, began: float) -> bool:
        now, holder = self._world.loop.now, self._store.holder
        is_blocked = holder is not None and self._is_unavoidable(holder)
        return is_blocked or any(start <= now and began <= end for start, end in self._excuses)

    def _is_unavoidable(self, call: Call) -> bool:
        """Return whether the call could fail other orders with one instance too. First tries can follow each other."""
        cost_s = call.ends_at - call.began_at
        return cost_s > _HARMLESS_S + 0.1 or (cost_s > 0.1 and call.attempt <= _FIRST_TRIES)

    def _on_release(self, call: Call) -> None:
        now = self._world.loop.now
        if self._is_unavoidable(call):
            self._excuses.append((call.began_at, now))
        if call.attempt:
            self._count("outcome failed")
        if call.attempt > _FIRST_TRIES:
            cost_s = min(now, call.ends_at) - call.began_at
            self._retried_s += cost_s
            faults = sum(fault.at <= now for fault in self.plan)
            allowed_s = now * SHARE_MAX + (1 + faults * _FIRST_TRIES) * self._story.outcome_s
            what = f"after their first tries, failing outcomes have taken {self._retried_s:.1f} of {now:.1f} s"
            self._invariants.require(self._retried_s <= allowed_s, "a tenth", what, call.request.txid)


def with_story(settings: Settings, fixed: Story, **changes: Any) -> Settings:
    """Return settings in which every seed has the same story."""

    class FixedWorkload(ShopWorkload):
        story = fixed

    return replace(settings, workload=FixedWorkload, **changes)


one: Final = Settings(
    participants=dict.fromkeys(("shop", "payment"), SteppingBank),
    instances={},
    workload=ShopWorkload,
    audit=audit,
    kinds=("kill", "stop-instance", "silent-instance", "isolate-leader"),
    duration_s=40.0,
    gap_s=3.0,
    databases=0.0,
)
two: Final = replace(one, instances={"shop": 2})
four: Final = replace(one, instances={"shop": 4})
sagas: Final = replace(four, sagas=True)

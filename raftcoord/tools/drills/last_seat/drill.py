"""A drill that checks the outcomes that callers of keyed submits and sagas receive when seats are scarce.

In each round, two callers submit the same bookings, and one process is killed. That causes no retry, so one round
aborts the transactions instead. An audit of the data would miss a false refusal or an early return, because neither
leaves wrong data.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final

from raftcoord._internal.concurrency.loops import wait_until
from raftcoord._internal.env import wall_ms
from raftcoord.api.fields import COMPLETED
from raftcoord.api.key_txids import txid_for
from raftcoord.client.transport.leader import ANY, LEADER
from raftcoord.errors import RaftcoordError
from raftcoord.tools.drills.drill import DURATION_S
from raftcoord.tools.drills.faults.nodes import kill, kill_leader
from raftcoord.tools.drills.faults.record import FaultAction, FaultStep, FaultSteps, PromiseBroken
from raftcoord.tools.drills.last_seat import callers, legs
from raftcoord.tools.drills.last_seat.callers import Booking, Response
from raftcoord.tools.drills.last_seat.legs import LEGS, OUTBOUND, RESERVED, SOLD
from raftcoord.tools.drills.options import DrillOptions
from raftcoord.tools.drills.reports.report import DrillReport, OnEvent
from raftcoord.tools.drills.rig.audit import AuditViolation
from raftcoord.tools.drills.rig.cluster import ClusterPlan, DrillCluster
from raftcoord.tools.drills.rig.programs import build_command
from raftcoord.tools.drills.trial import SETTLE_TIMEOUT_S, Trial, run_trial
from raftcoord.types import TxId

NAME: Final = "last-seat"
SUPPORTED_OPTIONS: Final = frozenset(("duration_s", "rounds"))

_ROUND_TIMEOUT_S: Final = 90.0
_DOWN_S: Final = (0.1, 0.5)
_CALLERS: Final = ("caller-1", "caller-2")
_ROUTING: Final = (LEADER, LEADER, ANY, ANY)
"""The nodes that the callers prefer, by round. Duplicates arrive at one node with LEADER, and at several with ANY."""


def run(options: DrillOptions, on_event: OnEvent = lambda event: None) -> DrillReport:
    """Run the drill. Unless ``options`` limits the rounds, each kind of fault happens at least once."""
    plan = ClusterPlan(options.nodes, options.seed, clients=1, node_module=options.node_module)
    return run_trial(plan, on_event, lambda trial: _LastSeatTrial(trial, options).run())


def judge_booking(
    booking: Booking, responses: Sequence[Response], rows: Mapping[str, list[str]], *, has_competitor: bool
) -> Iterator[AuditViolation]:
    """Yield the violations in the responses for one key. ``rows`` holds its seats at the end of the round."""
    key = booking.key
    if any(states.count(SOLD) > 1 for states in rows.values()):
        yield AuditViolation("committed twice", None, f"key {key} has the seats {rows}")
    outcomes = {(each.txid, each.committed) for each in responses}
    if len(outcomes) > 1:
        yield AuditViolation("outcomes differ", None, f"the callers of key {key} received {sorted(outcomes)}")
    for response in responses:
        txid = TxId.parse(response.txid)
        applied = {leg: [SOLD] if response.committed else [] for leg in LEGS}
        returned = f"key {key} returned {'COMMITTED' if response.committed else 'ABORTED'}"
        if not response.committed and all(booking.seats) and not has_competitor:
            yield AuditViolation("false refusal", txid, f"{returned} without a competitor: {response.reason}")
        if booking.wait == COMPLETED and response.duration_s < callers.TIMEOUT_S and response.rows != applied:
            yield AuditViolation("returned early", txid, f"{returned} while its seats were {response.rows}")
        if rows != applied:
            yield AuditViolation("wrong books", txid, f"{returned}, but its final seats are {rows}")


def _kill_participant(cluster: DrillCluster) -> FaultSteps:
    return kill(cluster, cluster.choose(LEGS))


async def _kill_caller(cluster: DrillCluster) -> FaultSteps:
    name = cluster.choose(_CALLERS)
    await cluster.kill(name)
    yield FaultStep(f"kill -9 of {name}")
    await cluster.start(name, wait_ready=False)
    yield FaultStep(f"{name} started again, and repeats its bookings")


async def _abort_attempts(txids: Sequence[TxId], cluster: DrillCluster) -> FaultSteps:
    await asyncio.gather(*(cluster.clients[0].resolve(txid, timeout=callers.TIMEOUT_S) for txid in txids))
    yield FaultStep("the undecided attempts are aborted")
    yield FaultStep("the callers retry them")


_FAULTS: Final[tuple[tuple[str, FaultAction | None], ...]] = (
    (RESERVED, kill_leader),
    (RESERVED, None),
    (RESERVED, _kill_participant),
    (RESERVED, _kill_caller),
    (SOLD, kill_leader),
    (SOLD, _kill_participant),
    (SOLD, _kill_caller),
)
"""Each happens when a seat of the round's last submit reaches the given state. None stands for ``_abort_attempts``."""


class _LastSeatTrial:
    def __init__(self, trial: Trial, options: DrillOptions) -> None:
        self._trial = trial
        self._options = options
        self._cluster = trial.cluster
        self._directory = trial.cluster.directory
        self._figures = Counter(keys=0, committed=0, retried_keys=0, answers=0)

    async def run(self) -> DrillReport:
        trial = self._trial
        setting = f"{len(_CALLERS)} callers of each key, {len(LEGS)} slow participants, {self._options.nodes} nodes"
        trial.emit_event("start", f"submits and sagas for the last seat: {setting}")
        for leg in LEGS:
            job = legs.LegJob(leg, str(self._directory), str(self._cluster.config_path))
            self._cluster.add_program(leg, build_command(legs.serve_leg, job))
        await asyncio.gather(*map(self._cluster.start, LEGS))
        with trial.interruptible():
            try:
                await self._run_rounds()
            except RaftcoordError as error:
                trial.record_error(error)
        directory = self._directory if trial.broken or self._options.keep else None
        if directory:
            trial.emit_event("kept", f"files, logs and responses are kept in {directory}")
        figures = self._figures
        return DrillReport(
            NAME,
            tuple(trial.broken),
            {**figures, "faults": len(trial.faults)},
            self._options.seed,
            directory,
            trial.faults,
            if_held=f"{figures['keys']} keys, each with one outcome; {figures['committed']} committed, "
            f"{figures['retried_keys']} retried; no false refusal and no early return",
            interrupted=trial.interrupted,
            setting=setting,
        )

    async def _run_rounds(self) -> None:
        trial = self._trial
        rounds = self._options.rounds
        until_s = trial.now_s() + (self._options.duration_s or DURATION_S)
        for number, (state, act) in enumerate(itertools.cycle(_FAULTS), 1):
            await self._run_round(number, state, act)
            is_over = number >= rounds if rounds else number >= len(_FAULTS) and trial.now_s() >= until_s
            if is_over or trial.interrupted or trial.broken:
                return

    async def _run_round(self, number: int, state: str, act: FaultAction | None) -> None:
        trial = self._trial
        cluster = self._cluster
        bookings = callers.plan_bookings(number)
        created_ms = wall_ms()
        prefer = _ROUTING[number % len(_ROUTING)]
        for name in _CALLERS:
            job = callers.CallerJob(str(self._directory), str(cluster.config_path), prefer, number, created_ms)
            cluster.add_program(name, build_command(callers.book_all, job))
            await cluster.start(name, wait_ready=False)

        last = [booking for booking in bookings if not booking.is_saga][-1:]
        await wait_until(lambda: self._has_seat(last, state) or self._have_callers_exited(), _ROUND_TIMEOUT_S)
        first_attempts = [txid_for(booking.key, created_ms) for booking in bookings]
        fault = await trial.inject(act or partial(_abort_attempts, first_attempts))
        await trial.sleep(cluster.rng.uniform(*_DOWN_S))
        if not await trial.heal(fault):
            return

        await self._wait_for_callers()
        await wait_until(lambda: not self._has_seat(bookings, RESERVED), SETTLE_TIMEOUT_S)
        self._judge_round(bookings, created_ms)
        for name in cluster.crashed_nodes():
            trial.add_violation("node fell", f"node {name} exited unexpectedly; see data/{name}.log")

    def _has_seat(self, bookings: Sequence[Booking], state: str) -> bool:
        rows = (legs.read_rows(self._directory, booking.key) for booking in bookings)
        return any(state in each[leg] for each in rows for leg in LEGS)

    def _have_callers_exited(self) -> bool:
        return all(self._cluster.programs[name].pid is None for name in _CALLERS)

    async def _wait_for_callers(self) -> None:
        if not await wait_until(self._have_callers_exited, _ROUND_TIMEOUT_S):
            raise PromiseBroken("stalled", f"a booking has no outcome {_ROUND_TIMEOUT_S:g} s after the restart")
        for name in _CALLERS:
            _, code = self._cluster.programs[name].poll_exit()
            if code:
                raise PromiseBroken("program fell", f"{name} exited with code {code}; see {name}.log")

    def _judge_round(self, bookings: Sequence[Booking], created_ms: int) -> None:
        demand = Counter(booking.flight for booking in bookings)
        for booking in bookings:
            responses = callers.read_responses(self._directory, booking.key)
            if len(responses) < len(_CALLERS):
                raise PromiseBroken("program fell", f"a caller exited without an outcome for key {booking.key}")
            rows = legs.read_rows(self._directory, booking.key)
            self._trial.broken += judge_booking(booking, responses, rows, has_competitor=demand[booking.flight] > 1)
            self._figures["keys"] += 1
            self._figures["answers"] += len(responses)
            self._figures["committed"] += SOLD in rows[OUTBOUND]
            self._figures["retried_keys"] += responses[0].txid != str(txid_for(booking.key, created_ms))

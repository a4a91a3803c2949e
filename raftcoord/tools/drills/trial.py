"""A cluster under load, with faults, and then the verdict. Drills, demos and the failover benchmark are trials.

``finish`` is their common end: settle what is open, audit, report. The verdict rests on the audit. A cluster that does
not commit again after a fault is a violation, and so is a trial in which nothing was committed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from dataclasses import replace
from typing import Any, Final, NamedTuple

from raftcoord._internal.loops import wait_until
from raftcoord.api.explain import Why
from raftcoord.errors import RaftcoordError, Unavailable
from raftcoord.tools.drills.audit import AuditViolation, audit
from raftcoord.tools.drills.client_history import History, Stretch, timeline
from raftcoord.tools.drills.cluster import ClusterPlan, DrillCluster
from raftcoord.tools.drills.faults.record import Act, FaultSteps, HookFailed, Leader, PromiseBroken
from raftcoord.tools.drills.load import Load
from raftcoord.tools.drills.report import (
    DrillReport,
    Event,
    EventKind,
    FaultRecord,
    OnEvent,
    client_figures,
    failover_figures,
)
from raftcoord.tools.drills.runner import first_interrupt, run_on_cluster
from raftcoord.types import TxId

BACK_TIMEOUT_S: Final = 20.0
"""How long a cluster may take to commit again after a fault is healed (seconds); longer is a violation."""

QUIET_TIMEOUT_S: Final = 40.0
"""How long everything may take to settle after the last order (seconds); the audit reports what is still open."""

EXPLAINED_MAX: Final = 5
"""How many transactions of broken promises are explained by the nodes.

A lost ledger breaks one promise for each transaction.
"""

_PROGRESS_S: Final = 0.5
_COUNT_S: Final = 0.2


class ActiveFault(NamedTuple):
    """A fault that is not healed yet.

    ``at_s``: on the loop's clock; ``answers_before``: how many the clients had by then.
    """

    steps: FaultSteps
    record: FaultRecord
    deposed: Leader | None
    at_s: float
    answers_before: int


class Trial:
    """``faults``: what was done to the cluster. ``broken``: violations that the audit does not find.

    ``interrupted``: see ``interruptible``. ``back_s``, ``quiet_s``: see BACK_TIMEOUT_S and QUIET_TIMEOUT_S.
    """

    def __init__(self, cluster: DrillCluster, on_event: OnEvent) -> None:
        self.cluster = cluster
        self.history = History()
        cluster.on_attempt = self.history.begin
        self.load = Load(cluster.clients, self.history, cluster.rng)
        self.back_s, self.quiet_s = BACK_TIMEOUT_S, QUIET_TIMEOUT_S
        self.faults: list[FaultRecord] = []
        self.broken: list[AuditViolation] = []
        self.interrupted = False
        self.settled_in_s = math.nan
        """How long ``finish`` waited until nothing was open."""
        self._in_doubt: list[tuple[float, int]] = []
        self._on_event = on_event
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()

    # -- events -----------------------------------------------------------------------------------------------------

    def now_s(self) -> float:
        """Seconds since the beginning."""
        return self._loop.time() - self._began_s

    def event(self, kind: EventKind, text: str) -> None:
        """Report an event, with the state of the work."""
        load, history = self.load, self.history
        figures = {"committed": history.committed, "in_flight": load.in_flight, "faults": len(self.faults)}
        self._on_event(Event(self.now_s(), kind, text, figures | {"longest_pause_s": history.longest_pause_s}))

    def violated(self, kind: str, what: str, txid: TxId | None = None) -> None:
        """Add a violation."""
        self.broken.append(AuditViolation(kind, txid, what))

    @contextlib.asynccontextmanager
    async def showing_progress(self) -> AsyncIterator[None]:
        """Inside, there is a progress event twice a second. Branches in doubt are counted more often, for the plots."""

        async def show() -> None:
            while True:
                await asyncio.sleep(_PROGRESS_S)
                self.event("progress", f"{self.history.committed} committed, {self.load.in_flight} in flight")

        async def count() -> None:
            while True:
                if (in_doubt := await self.cluster.in_doubt()) is not None:
                    self._in_doubt.append((self.now_s(), in_doubt))
                await asyncio.sleep(_COUNT_S)

        tasks = [asyncio.create_task(show()), asyncio.create_task(count())]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()

    @contextlib.contextmanager
    def interruptible(self) -> Iterator[None]:
        """Inside, the first Ctrl-C only sets ``interrupted``.

        The caller must then end its load, heal its faults, and finish.
        """

        def interrupt() -> None:
            self.interrupted = True
            self.event(
                "step", "Ctrl-C: no more faults; the audit follows (Ctrl-C again ends it at once, without a verdict)"
            )

        with first_interrupt(interrupt):
            yield

    async def rest(self, seconds: float) -> None:
        """Wait, but not after Ctrl-C."""
        await wait_until(lambda: self.interrupted, seconds)

    # -- faults -----------------------------------------------------------------------------------------------------

    async def strike(self, act: Act, hold_s: float, until: Callable[[], bool] = lambda: False) -> None:
        """Inject a fault, heal it after ``hold_s`` seconds, when ``until`` holds or on Ctrl-C, and wait for the
        next commit.

        If the cluster does not recover, that is a violation and not an error: the audit must still follow.
        """
        try:
            fault = await self.inject(act)
        except RaftcoordError as error:
            self.failed(error)
            return
        async with contextlib.aclosing(fault.steps):
            await wait_until(lambda: self.interrupted or until(), hold_s)
            if not await self.heal(fault):
                return
        await self.commits_again(f"after: {fault.record.what}")
        if fault.deposed is not None:
            fault.record.first_commit_s = await self._failover_s(fault.deposed, fault)
        for name in self.cluster.crashed():
            logs = self.cluster.directory / "data"
            self.violated("node fell", f"node {name} has ended by itself; look at {name}.log in {logs}")

    async def inject(self, act: Act) -> ActiveFault:
        """Inject a fault. The caller must call ``heal``, unless this raises."""
        began_s, answers_before = self._loop.time(), len(self.history.told)
        steps = act(self.cluster)
        injected = await anext(steps)
        record = FaultRecord(injected.what, began_s - self._began_s)
        self.faults.append(record)
        self.event("fault", injected.what)
        return ActiveFault(steps, record, injected.deposed, began_s, answers_before)

    async def heal(self, fault: ActiveFault) -> bool:
        """False, with a violation, if the fault could not be healed or found a broken promise."""
        try:
            fault.record.healed = (await anext(fault.steps)).what
        except RaftcoordError as error:
            self.failed(error)
            return False
        fault.record.healed_at_s = self.now_s()
        self.event("heal", fault.record.healed)
        return True

    def failed(self, error: RaftcoordError) -> None:
        """A fault raised ``error``. That is a violation, except for HookFailed, which is raised."""
        if isinstance(error, HookFailed):
            raise error
        kind, txid = (error.kind, error.txid) if isinstance(error, PromiseBroken) else ("not back", None)
        self.violated(kind, str(error), txid)

    async def commits_again(self, when: str) -> None:
        """Wait for the next commit, or for the end of the orders. It is a violation if neither comes."""
        since_s = self._loop.time()
        if not await wait_until(lambda: self.history.last_commit_s > since_s or self.load.exhausted, self.back_s):
            self.violated("stalled", f"no commit for {self.back_s:g} s {when}")

    async def _failover_s(self, deposed: Leader, fault: ActiveFault) -> float | None:
        """From the fault to the first commit of a later term.

        Decisions of the old leader may still arrive after the fault.
        """

        def first_s() -> float | None:
            return self.history.first_commit_after(fault.answers_before, deposed.term)

        await wait_until(lambda: first_s() is not None or self.load.exhausted, self.back_s)
        came_s = first_s()
        return came_s - fault.at_s if came_s is not None else None

    # -- the end ----------------------------------------------------------------------------------------------------

    async def finish(
        self, name: str, *, keep: bool = False, own_audit: Callable[[], Awaitable[dict[str, int | float]]] | None = None
    ) -> DrillReport:
        """Resolve what is in doubt, wait until nothing is open, audit, and report.

        The files are kept if there is a violation, or if ``keep``. ``own_audit``: adds the violations of a drill's own
        rules, and returns its figures.
        """
        await self._settle()
        figures = await own_audit() if own_audit else {}
        figures |= await self._audit()
        if not self.history.committed and not self.interrupted:
            self.violated("nothing done", "no order was committed, so the trial has proved nothing")
        figures |= client_figures(self.history) | failover_figures(self.faults)
        figures["faults"] = len(self.faults)
        directory = None
        if self.broken or keep:
            directory = self.cluster.directory
            await self._explain()
            self.history.write(directory / "history.jsonl")
            self.event("kept", f"files, logs and history.jsonl are kept in {directory}")
        faults = [Stretch(each.at_s, each.healed_at_s or math.inf) for each in self.faults]
        return DrillReport(
            name,
            tuple(self.broken),
            figures,
            self.cluster.plan.seed,
            directory,
            self.faults,
            interrupted=self.interrupted,
            timeline=timeline(self.history.told, faults, self._began_s, self._in_doubt),
        )

    async def _settle(self) -> None:
        began_s = self._loop.time()
        self.event("settle", f"no more orders; {len(self.history.doubtful())} outcomes in doubt are asked for")
        await self.load.resolve_doubtful(began_s + self.quiet_s)
        if left := await self.cluster.settled(began_s + self.quiet_s - self._loop.time()):
            self.violated("unsettled", f"after {self.quiet_s:g} s there is still: {left}")
        self.settled_in_s = self._loop.time() - began_s

    async def _audit(self) -> dict[str, int | float]:
        attempts = self.history.attempts
        self.event("audit", f"{len(attempts)} transactions: answers to clients, every node, every bank")
        try:
            ledgers = await self.cluster.ledgers(attempts)
        except Unavailable as error:
            self.violated("unreachable", f"the audit was not possible: {error}")
            return {}
        found = audit(attempts, self.history.told, ledgers, self.cluster.plan.accounts, self.cluster.books())
        self.broken += found.violations
        return dict(found.figures)

    async def _explain(self) -> None:
        """Add what the nodes remember of the first transactions with a violation."""
        found: dict[TxId, Why] = {}
        for txid in list(dict.fromkeys(each.txid for each in self.broken if each.txid is not None))[:EXPLAINED_MAX]:
            with contextlib.suppress(RaftcoordError):  # no node answers, which another violation says
                found[txid] = await self.cluster.clients[0].why(txid)
        self.broken[:] = [each._replace(why=found.pop(each.txid, None)) if each.txid else each for each in self.broken]


def run_trial(
    plan: ClusterPlan, on_event: OnEvent, work: Callable[[Trial], Coroutine[Any, Any, DrillReport]]
) -> DrillReport:
    """Run ``work``, which must call ``finish``, on a new cluster; blocks."""
    return report_on(plan, lambda cluster: work(Trial(cluster, on_event)))


def report_on(plan: ClusterPlan, work: Callable[[DrillCluster], Coroutine[Any, Any, DrillReport]]) -> DrillReport:
    """The report that ``work`` returns, with the time that everything took; blocks.

    Keeps the files that the report names.
    """
    began_s = time.perf_counter()
    report = run_on_cluster(plan, work, keep=lambda report: report.directory is not None)
    report = report.adding({"wall_s": time.perf_counter() - began_s})
    return report if plan.user_nodes is None else replace(report, cluster=plan.user_nodes.config.cluster)

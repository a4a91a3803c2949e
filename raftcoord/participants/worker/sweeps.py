"""Compares the tracked branches with those that the store lists as prepared. Other instances can share the store."""

import asyncio
from concurrent.futures import Executor
from typing import Final

from raftcoord._internal.concurrency.user_code import call_in_new_loop
from raftcoord.participants.worker.agenda import Agenda
from raftcoord.participants.worker.health import StoreHealth
from raftcoord.participants.worker.in_doubt import InDoubtBranches
from raftcoord.participants.worker.inspection import Inspector
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.own_votes import OwnVotes
from raftcoord.participants.worker.queries import OutcomeQueries
from raftcoord.participants.worker.requests import RequestQueue
from raftcoord.types import TxId

_BACKLOG_ROWS_PER_S: Final = 20_000
"""A larger backlog is listed less often, so that an instance reads at most this many rows per second."""

_PRUNING_PAUSE_FACTOR: Final = 3
"""Requests can wait for a sweep, so the pause between two sweeps is at least this many times as long as the first."""


class Sweeps:
    """Runs one sweep at a time. Each schedules the next."""

    def __init__(
        self,
        instance: Instance,
        agenda: Agenda,
        doubts: InDoubtBranches,
        inspector: Inspector,
        requests: RequestQueue,
        votes: OwnVotes,
        health: StoreHealth,
        queries: OutcomeQueries,
    ) -> None:
        self._participant = instance.participant
        self._bounds = instance.bounds
        self._agenda = agenda
        self._doubts = doubts
        self._inspector = inspector
        self._requests = requests
        self._votes = votes
        self._health = health
        self._queries = queries
        self._task: asyncio.Task[None] | None = None

    async def run(self, executor: Executor, *, is_first: bool = False) -> None:
        """Sweep now. The first sweep is part of a node's admission, so it raises the store's errors."""
        self._agenda.due.discard("sweep")
        loop = asyncio.get_running_loop()
        bounds = self._bounds
        began_at = loop.time()
        before = self._doubts.txids()  # the list may lack a branch that is prepared while it is read
        voted_before = self._votes.txids()
        try:
            prepared, has_more_to_prune = await loop.run_in_executor(executor, self._list_in_thread)
            if self._health.detects_losses() and not self._participant.state_trouble():
                await loop.run_in_executor(executor, self._participant._verify_store_history)
        except Exception as error:
            if is_first:
                raise
            self._health.report_outage_or_raise(error)
            self._agenda.request_at("sweep", loop.time() + bounds.outage_sweep_interval_s)
            return
        self._health.record_success()
        now = loop.time()
        for txid in sorted(before - prepared):
            self._doubts.drop(txid)
            self._inspector.forget(txid)
        for txid in voted_before - prepared:
            self._votes.drop(txid)
            self._inspector.forget(txid)
        # Skip branches whose prepare is still running. Their deadline is set when the prepare completes.
        self._doubts.add_listed(prepared - self._requests.list_running_prepares(), now + bounds.restored_grace_s, now)
        if has_more_to_prune:
            pause_s = max(bounds.backlog_sweep_interval_s, _PRUNING_PAUSE_FACTOR * (now - began_at))
            self._agenda.request_at("sweep", now + pause_s)
        if self._doubts.has_backlog():
            pause_s = max(bounds.backlog_sweep_interval_s, len(prepared) / _BACKLOG_ROWS_PER_S)
            self._agenda.request_at("sweep", now + pause_s)
        self._health.report_changes()
        pause_s = bounds.outage_sweep_interval_s if self._health.is_in_outage() else bounds.sweep_interval_s
        self._agenda.request_at("sweep", now + pause_s)
        self._queries.schedule()

    def _list_in_thread(self) -> tuple[set[TxId], bool]:
        return set(call_in_new_loop(self._participant.prepared)), self._participant._has_more_to_prune()

    def start_if_due(self, executor: Executor) -> None:
        """Start a sweep in the background, unless one is running. If the previous sweep failed, raise its error."""
        if self._task is not None and self._task.done():
            self._task.result()
            self._task = None
        if self._task is None and "sweep" in self._agenda.due:
            self._task = asyncio.create_task(self.run(executor))
            self._task.add_done_callback(lambda _: self._agenda.wake())

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

"""Record in the ledger which branches have acknowledged their outcome.

Acknowledgements are proposed in batches (``Complete``), repeatedly until they are known to be applied. Once all
branches of a transaction that holds locks have acknowledged, the batch is proposed immediately, because others wait for
the locks. So is the undo of a saga's step, for which the earlier steps wait.

Each branch's latest commit is recorded too (tables/commits.py). A participant's is proposed with the batch, so every
commit is either delivered again or covered by that record.

If an acknowledgement is lost here, the ledger still has the decision as open, so the outcome is delivered and
acknowledged once more.
"""

from functools import partial
from typing import Final

from raftcoord.core.tables.commits import RecordCommit
from raftcoord.core.tables.decisions import Complete, Result
from raftcoord.core.tables.locks import LockTable
from raftcoord.core.tables.sagas import Sagas
from raftcoord.core.tables.version import LOSSES_VERSION
from raftcoord.errors import RaftcoordError
from raftcoord.limits import NodeBounds
from raftcoord.node.ledger.replication import ReplicatedLedger, try_propose
from raftcoord.node.timers import Timer, TimerQueue
from raftcoord.types import TxId, Verdict

_DEADLINE_MS: Final = 5_000
_RETRY_MS: Final = 500
_URGENT_DELAY_MS: Final = 50
"""The longest batching delay for an acknowledgement that tasks may be waiting for (ms)."""

_RESOURCE_DELAY_MS: Final = 10_000
"""The batching delay for the latest commits of resources (ms). They matter only after the retention has passed."""

Acks = dict[TxId, set[str]]


class AckBatcher:
    """Collects branch acknowledgements and proposes them to the ledger in batches."""

    def __init__(self, replica: ReplicatedLedger, timers: TimerQueue, bounds: NodeBounds) -> None:
        self._bounds: Final = bounds
        self._replica = replica
        self._timers = timers
        self._gathered: Acks = {}
        self._timer: Timer | None = None
        self._proposing = False
        self._is_awaited = False
        """Whether to propose the batch immediately, because it releases locks or the next undo of a saga."""
        self._is_urgent = False
        self._participant_commits: dict[str, RecordCommit] = {}
        self._resource_commits: dict[str, RecordCommit] = {}

    @property
    def pending_count(self) -> int:
        """The number of transactions with acknowledgements that are not proposed yet."""
        return len(self._gathered)

    def add(self, txid: TxId, branch: str, *, is_urgent: bool = False) -> None:
        """Queue ``branch``'s acknowledgement of ``txid``, if the ledger lists the branch as outstanding."""
        ledger = self._replica.ledger
        decision = ledger.decision(txid)
        if decision is None or branch not in decision.outstanding:
            return
        self._gathered.setdefault(txid, set()).add(branch)
        if len(self._gathered) > self._bounds.acks_held_max:
            del self._gathered[next(iter(self._gathered))]
        if txid in ledger[LockTable].transactions:
            self._is_awaited |= self._gathered.get(txid, set()).issuperset(decision.outstanding)
        self._is_awaited |= txid in ledger[Sagas].by_txid
        becomes_urgent = is_urgent and not self._is_urgent
        self._is_urgent |= is_urgent
        if self._proposing:
            return
        if len(self._gathered) >= self._bounds.acks_gathered_max:
            self._propose_batch()
        elif self._is_awaited:
            self._schedule_proposal(0)
        elif self._timer is None or becomes_urgent:
            self._schedule_proposal(self._batch_delay_ms)

    def add_participant_commit(self, txid: TxId, name: str, identity: str) -> None:
        """Queue the commit that participant ``name`` has just acknowledged as its latest. Call this before ``add``."""
        binding = self._replica.ledger.participants.get(name)
        if binding is not None and binding.identity == identity and self._is_recordable_commit(txid, name):
            self._participant_commits[name] = RecordCommit(name, binding.at_ms, txid)

    def add_resource_commit(self, txid: TxId, name: str) -> None:
        """Queue the commit that resource ``name`` has just acknowledged as its latest."""
        if self._is_recordable_commit(txid, name):
            self._queue_resource_commit(RecordCommit(name, 0, txid))

    def _queue_resource_commit(self, command: RecordCommit) -> None:
        commits = self._resource_commits
        if not commits:
            self._timers.call_after(_RESOURCE_DELAY_MS, lambda: self._propose_commits(commits))
        # The resolver needs the greatest txid, not the last.
        commits[command.branch] = max(command, commits.get(command.branch, command))

    def _is_recordable_commit(self, txid: TxId, branch: str) -> bool:
        ledger = self._replica.ledger
        decision = ledger.open_decision(txid)
        is_open_commit = decision is not None and decision.verdict is Verdict.COMMIT and branch in decision.outstanding
        return is_open_commit and ledger.version >= LOSSES_VERSION

    def _propose_commits(self, commits: dict[str, RecordCommit]) -> None:
        """Propose and remove ``commits``. Those that fail are queued again."""
        commands = list(filter(self._is_current, commits.values()))
        commits.clear()
        deadline = self._timers.time() + _DEADLINE_MS / 1000
        for command in commands:
            if not try_propose(self._replica, command, deadline, partial(self._on_commit_result, command)):
                self._requeue_commit(command)

    def _is_current(self, command: RecordCommit) -> bool:
        """Return False if the commit's store was replaced, or has been found to lack it, while it was queued."""
        ledger = self._replica.ledger
        binding = ledger.participants.get(command.branch)
        is_bound = not command.bound_ms or (binding is not None and binding.at_ms == command.bound_ms)
        return is_bound and ledger.damage(command.txid, command.branch) is None

    def _on_commit_result(self, command: RecordCommit, result: Result | RaftcoordError) -> None:
        if isinstance(result, RaftcoordError):
            self._requeue_commit(command)

    def _requeue_commit(self, command: RecordCommit) -> None:
        if command.bound_ms:
            self._participant_commits.setdefault(command.branch, command)
        else:
            self._queue_resource_commit(command)

    def flush(self) -> bool:
        """Propose a batch without its delay. Return whether the ledger already has every acknowledgement."""
        self._propose_commits(self._resource_commits)
        if not self._proposing:
            self._propose_batch()
        return not (self._proposing or self._gathered)

    @property
    def _batch_delay_ms(self) -> int:
        return min(_URGENT_DELAY_MS, self._bounds.acks_gather_ms) if self._is_urgent else self._bounds.acks_gather_ms

    def _propose_batch(self) -> None:
        self._timers.cancel(self._timer)
        self._timer = None
        self._is_awaited = self._is_urgent = False
        batch: Acks = {}
        count = 0
        while self._gathered and count < self._bounds.acks_gathered_max:
            txid = next(iter(self._gathered))
            batch[txid] = self._gathered.pop(txid)
            count += len(batch[txid])
        if not batch:
            return

        def on_result(result: Result | RaftcoordError) -> None:
            self._proposing = False
            if isinstance(result, RaftcoordError):
                self._requeue(batch)
            elif self._gathered:
                is_due = self._is_awaited or len(self._gathered) >= self._bounds.acks_gathered_max
                self._schedule_proposal(0 if is_due else self._batch_delay_ms)

        command = Complete(tuple([(txid, tuple(sorted(branches))) for txid, branches in batch.items()]))
        self._propose_commits(self._participant_commits)
        self._proposing = True
        if not try_propose(self._replica, command, self._timers.time() + _DEADLINE_MS / 1000, on_result):
            self._proposing = False
            self._requeue(batch)

    def _requeue(self, failed: Acks) -> None:
        # A batch that timed out can still be applied. On slow disks, its repeats would block all later batches.
        batch = {txid: branches for txid, branches in failed.items() if self._is_any_outstanding(txid, branches)}
        for txid, branches in self._gathered.items():
            if txid in batch:
                batch[txid] |= branches
            elif len(batch) < self._bounds.acks_held_max:
                batch[txid] = branches
        self._gathered = batch
        self._schedule_proposal(_RETRY_MS)

    def _is_any_outstanding(self, txid: TxId, branches: set[str]) -> bool:
        decision = self._replica.ledger.open_decision(txid)
        return decision is not None and not branches.isdisjoint(decision.outstanding)

    def _schedule_proposal(self, delay_ms: int) -> None:
        self._timers.cancel(self._timer)
        self._timer = self._timers.call_after(delay_ms, self._propose_batch)

"""Detects that a participant's store has lost commits, as in a failover to a lagging replica or after a restore.

The rule for every store: a participant votes and acknowledges only in the store that it joined, with everything that
it has committed. A store supplies only the evidence: its identity, and the states of a few branches.

A store loses its newest commits first, so a few branches stand for all of them:

- Each yes vote is expected until a later vote has seen it. That vote then stands for both.
- This instance's latest commit is expected too, and so are the latest commits that the nodes have recorded. Those cover
  other instances, and the time before a restart.
- Before each prepare, a node also names the latest committed transactions that the store has not acknowledged. Their
  votes are expected, whichever instance has cast them.

A request reads the expected branches together with its own. If one is missing, the store calls ``verify`` with a read
that cannot be stale. After a loss, the participant applies outcomes, but refuses new votes. The worker reports the loss
to the nodes, which record it as damage, and calls ``accept`` when an operator has acknowledged that.

An outcome whose branch is lost gets the error BranchLost instead. The nodes record that as a loss too, unless an
operator has replaced the store since the decision.
"""

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from raftcoord import limits
from raftcoord.core.participant import LOSS_ADVICE, BranchState, accept_loss_command
from raftcoord.types import TxId

_log: Final = logging.getLogger("raftcoord.participants")

_REPORTED_MAX: Final = 16
"""How many of the branches that the nodes have named are expected at a time."""

_LOST_MAX: Final = 5 * limits.LOST_NAMED_MAX
"""How many lost transactions are kept. Those that the nodes name must fit too, or they would stop the votes again."""

States = Mapping[TxId, BranchState]
ReadStates = Callable[[Sequence[TxId]], States]
"""Reads the branches' states. A branch is EXPIRED only if the store's own records show that it may have been pruned."""


def find_missing(expected: States, found: States) -> list[TxId]:
    """Return the ``expected`` branches whose vote or commit the store lacks. A pruned record is not lost."""
    return [
        txid
        for txid, state in expected.items()
        if found[txid] is BranchState.UNKNOWN
        or (state is BranchState.COMMITTED and found[txid] is BranchState.PREPARED)
    ]


class StoreHistory:
    """The branches of one cluster that a participant's store must contain. All methods are thread-safe.

    Attributes:
        name: The participant's name, for messages.
        is_stopped_by_cluster: Whether the nodes have a loss that is not acknowledged. Any instance may have found it.
        loss_count: How often this instance has detected a loss.
    """

    def __init__(self, name: str = "") -> None:
        self.name = name
        self.is_stopped_by_cluster = False
        self.loss_count = 0
        self._lock = threading.Lock()
        self._votes: set[TxId] = set()
        self._last_commit: TxId | None = None
        self._reported: dict[TxId, BranchState] = {}
        self._recent: OrderedDict[TxId, BranchState] = OrderedDict()
        """The latest votes and commits that this instance has seen. They are read only after a loss, to name it."""
        self._lost: list[TxId] = []
        self.prepared_again: frozenset[TxId] = frozenset()
        """The lost transactions of which the store still has the vote. The participant finishes them again."""

    # -- the evidence ---------------------------------------------------------------------------------------------

    def get_expected(self) -> dict[TxId, BranchState]:
        """Return the branches that the store must have. Call this before the store's transaction begins."""
        with self._lock:
            expected = dict.fromkeys(self._votes, BranchState.PREPARED)
            expected.update(self._reported)
            if self._last_commit is not None:
                expected[self._last_commit] = BranchState.COMMITTED
            return expected

    def record_vote(self, txid: TxId, seen: Collection[TxId]) -> None:
        """Record a durable yes vote, whose transaction has found the expected branches ``seen``."""
        with self._lock:
            self._votes.difference_update(seen)
            self._votes.add(txid)
            for each in seen:
                if (state := self._reported.pop(each, None)) is not None:
                    self._remember(each, state)  # so that it is not read again while the nodes keep naming it
            self._remember(txid, BranchState.PREPARED)

    def record_commit(self, txid: TxId) -> None:
        """Record a durable commit. An abort does not count: if only that is lost, the branch is aborted again."""
        with self._lock:
            self._last_commit = txid
            self._remember(txid, BranchState.COMMITTED)

    def expect_commits(self, txids: Sequence[TxId]) -> None:
        """Expect the commits that a node has recorded for any instance."""
        self._expect(txids, BranchState.COMMITTED)

    def expect_votes(self, txids: Sequence[TxId]) -> None:
        """Expect the votes of committed transactions, whose commits the store may not have applied yet."""
        self._expect(txids, BranchState.PREPARED)

    def _expect(self, txids: Sequence[TxId], state: BranchState) -> None:
        with self._lock:
            for txid in txids:
                earlier = self._reported.pop(txid, None)  # a branch that is named again is dropped last
                if earlier is BranchState.COMMITTED or earlier is state:
                    self._reported[txid] = earlier
                elif txid not in self._lost and self._recent.get(txid) not in (state, BranchState.COMMITTED):
                    self._reported[txid] = state
            self._drop_reported(list(self._reported)[:-_REPORTED_MAX])

    def _drop_reported(self, txids: Collection[TxId]) -> None:
        for txid in txids:
            self._reported.pop(txid, None)

    def _remember(self, txid: TxId, state: BranchState) -> None:
        if self._recent.get(txid) is not BranchState.COMMITTED:  # another thread may have recorded the commit first
            self._recent[txid] = state
        if len(self._recent) > limits.LOST_NAMED_MAX:
            self._recent.popitem(last=False)

    # -- a loss ---------------------------------------------------------------------------------------------------

    def verify(self, read_states: ReadStates) -> None:
        """Read the expected branches, and record a loss if one is missing. Errors of ``read_states`` propagate."""
        expected = self.get_expected()
        if not expected or not find_missing(expected, read_states(list(expected))):
            return
        with self._lock:
            expected = {**self._recent, **expected}
        found = read_states(list(expected))
        if missing := find_missing(expected, found):
            self.prepared_again |= {txid for txid in missing if found[txid] is BranchState.PREPARED}
            self.record_loss(missing)

    def record_loss(self, txids: Sequence[TxId]) -> None:
        """Stop voting, because the store lacks the votes or commits of ``txids``."""
        with self._lock:
            is_new = not self._lost
            self._lost = list(dict.fromkeys([*self._lost, *txids]))[:_LOST_MAX]
            self._votes.difference_update(txids)
            self._drop_reported(txids)
            if self._last_commit in txids:
                self._last_commit = None
            for txid in txids:
                self._recent.pop(txid, None)
            self.loss_count += is_new
        if is_new:
            _log.error(
                "the store of participant %s has lost commits, for example in a failover or a restore. The participant "
                "applies outcomes, but refuses new transactions. Repair its data, and then run `%s`. %s. The known "
                "lost transactions are %s",
                self.name,
                accept_loss_command(self.name),
                LOSS_ADVICE,
                ", ".join(map(str, txids)),
            )

    def get_lost(self) -> list[TxId]:
        """Return the transactions that this instance has found to be lost, until an operator accepts the loss."""
        with self._lock:
            return list(self._lost)

    def accept(self, txids: Collection[TxId]) -> None:
        """Forget the loss of ``txids``, which an operator has accepted."""
        with self._lock:
            self._lost = [each for each in self._lost if each not in txids]
            self.prepared_again = self.prepared_again.difference(txids)

    @property
    def has_loss(self) -> bool:
        """Whether the store has lost commits, and no operator has accepted that."""
        return bool(self._lost) or self.is_stopped_by_cluster

    @property
    def refusal(self) -> str:
        """The reason for refusing new votes, or ""."""
        if not self.has_loss:
            return ""
        return f"the store of participant {self.name} has lost commits, and waits for an operator; see raftcoord status"

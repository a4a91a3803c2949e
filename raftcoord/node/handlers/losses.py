"""The node's part in detecting stores that have lost commits. api/messages/losses.py has the messages."""

from collections import deque
from typing import Final

from raftcoord._internal.env import Env
from raftcoord.api.messages.losses import STORE_STATE, LatestCommitsRequest, LossReport, StoreState
from raftcoord.api.operations import FinishBranchRequest
from raftcoord.core import losses
from raftcoord.core.outcome_queries import READ_BARRIER_FAILED_MESSAGE
from raftcoord.core.tables.commits import KEPT_MAX, Commits
from raftcoord.core.tables.damages import Damages
from raftcoord.core.tables.decisions import Decisions
from raftcoord.errors import LocalProtocolError
from raftcoord.limits import NodeBounds
from raftcoord.node.access.callers import Caller, OnAnswer, check_branch_access
from raftcoord.node.handlers.requests import RequestHandlers
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.node.participants.sessions import Sessions
from raftcoord.rpc.connection import Connection
from raftcoord.types import TxId, Verdict

_WATCHED_MAX: Final = 16
"""How many open commits of a participant are remembered for each of the two orders in ``StoreStateSource``."""

_KNOWN_MAX: Final = 64
"""How many of the votes that an instance has cast or received are remembered. Others may be sent to it again."""


class StoreStateSource:
    """Computes the ``StoreState`` of one participant for all its instances, at most once per log entry.

    A store loses its latest votes first, but the ledger does not have their order. The state therefore names the open
    commits that were decided last, and those with the greatest txids, because a slow participant delays a decision.

    ``bound_ms`` is the time of the participant's binding. Earlier decisions belong to a store that was replaced.
    """

    def __init__(self, replica: ReplicatedLedger, name: str, bound_ms: int) -> None:
        self._replica = replica
        self._name = name
        self._bound_ms = bound_ms
        self._open_commits: list[TxId] = []
        self.state = StoreState(0, False, (), ())
        self.summary: object = None
        """Changes with the commits and the losses, even if a loss is recorded and acknowledged between two requests."""

    def update(self) -> None:
        index = self._replica.applied_index
        if index == self.state.applied_index and self.summary is not None:
            return
        ledger = self._replica.ledger
        decisions = ledger[Decisions]
        binding = ledger.participants.get(self._name)
        is_bound = binding is not None and binding.at_ms == self._bound_ms
        candidates = decisions.filter_open(self._open_commits) + decisions.open_since(self.state.applied_index)
        found = [
            each.txid
            for each in candidates
            if self._name in each.outstanding and each.verdict is Verdict.COMMIT and each.at_ms >= self._bound_ms
        ]
        self._open_commits = _select_latest(found, _WATCHED_MAX) if is_bound else []
        votes = tuple(_select_latest(self._open_commits, KEPT_MAX))
        known_losses = ledger[Damages].get_losses(self._name)
        commits = ledger[Commits].get_txids(self._name, self._bound_ms)
        self.summary = (known_losses, commits)
        self.state = StoreState(index, bool(known_losses.open), commits, votes)


def _select_latest(txids: list[TxId], count: int) -> list[TxId]:
    """Return the last ``count`` txids and the greatest ``count`` txids, in their original order."""
    selected = {*txids[-count:], *sorted(txids)[-count:]}
    return [txid for txid in txids if txid in selected]


class StoreStatePublisher:
    """Sends a participant's ``StoreState`` to the instance on ``conn``. An idle instance costs nothing.

    Attributes:
        known_votes: The latest votes that the instance expects, because it has cast or received them.
    """

    __slots__ = ("_conn", "_sent_summary", "_source", "known_votes")

    def __init__(self, source: StoreStateSource, conn: Connection) -> None:
        self._source = source
        self._conn = conn
        self._sent_summary: object = None
        self.known_votes: deque[TxId] = deque(maxlen=_KNOWN_MAX)

    def send_if_changed(self, *, is_for_outcome: bool) -> None:
        """Send the state if the instance lacks a part of it. Before an outcome, new votes do not count."""
        source = self._source
        source.update()
        has_changed = source.summary != self._sent_summary
        if is_for_outcome and not has_changed:
            return
        new_votes = set(source.state.votes).difference(self.known_votes)
        if has_changed or new_votes:
            self._sent_summary = source.summary
            self.known_votes.extend(sorted(new_votes))
            self._conn.notify(STORE_STATE, list(source.state))


class LossHandlers:
    """Handles the requests that concern lost commits."""

    def __init__(
        self, replica: ReplicatedLedger, handlers: RequestHandlers, sessions: Sessions, env: Env, bounds: NodeBounds
    ) -> None:
        self._replica = replica
        self._handlers = handlers
        self._sessions = sessions
        self._env = env
        self._bounds: Final = bounds

    def report_loss(self, request: LossReport, caller: Caller, answer: OnAnswer) -> None:
        check_branch_access(caller, request.branch)
        query = losses.report_loss(self._replica, *request, self._env.wall_ms(), self._bounds.damages_unseen_max)
        self._handlers.run_query(query, answer)

    def list_latest_commits(self, request: LatestCommitsRequest, caller: Caller, answer: OnAnswer) -> None:
        def respond() -> None:
            txids = self._replica.ledger[Commits].get_txids(request.branch, 0)
            answer({"txids": [str(txid) for txid in txids]})

        check_branch_access(caller, request.branch)
        self._handlers.after_read_barrier(READ_BARRIER_FAILED_MESSAGE, respond, answer)

    def finish_branch(self, request: FinishBranchRequest, caller: Caller, answer: OnAnswer) -> None:
        txid, branch, verdict, who, _ = request
        ledger = self._replica.ledger
        is_known = branch in ledger.participants or self._sessions.is_connected(branch)
        if not (is_known or self._sessions.is_resource(branch) or ledger.damage(txid, branch)):
            raise LocalProtocolError(
                f"nothing was changed: {branch} is neither a participant nor a resource; check the name, and start a "
                "resource's resolver first"
            )
        query = losses.choose_outcome(self._replica, txid, branch, verdict, who, self._env.wall_ms())
        self._handlers.run_query(query, answer)

"""The node's part in detecting stores that have lost commits. api/messages/losses.py has the messages."""

from typing import Final

from raftcoord._internal.env import Env
from raftcoord.api.messages.losses import STORE_STATE, LatestCommitsRequest, LossReport, StoreState
from raftcoord.api.operations import FinishBranchRequest
from raftcoord.core import losses
from raftcoord.core.outcome_queries import READ_BARRIER_FAILED_MESSAGE
from raftcoord.core.tables.commits import Commits
from raftcoord.core.tables.damages import Damages
from raftcoord.errors import LocalProtocolError
from raftcoord.limits import NodeBounds
from raftcoord.node.access.callers import Caller, OnAnswer, check_branch_access
from raftcoord.node.handlers.requests import RequestHandlers
from raftcoord.node.ledger.replication import ReplicatedLedger
from raftcoord.node.participants.sessions import Sessions
from raftcoord.rpc.connection import Connection


class StoreStatePublisher:
    """Sends the ``StoreState`` of participant ``name`` to the instance on ``conn``. An idle instance costs nothing."""

    __slots__ = ("_bound_ms", "_checked_index", "_conn", "_name", "_replica", "_sent")

    def __init__(self, replica: ReplicatedLedger, conn: Connection, name: str) -> None:
        self._replica = replica
        self._conn = conn
        self._name = name
        self._bound_ms = replica.ledger.participants[name].at_ms
        self._sent: object = None
        self._checked_index: int | None = None

    def send_if_changed(self) -> None:
        index = self._replica.applied_index
        if index == self._checked_index:  # only a log entry changes the ledger
            return
        self._checked_index = index
        ledger = self._replica.ledger
        known_losses = ledger[Damages].get_losses(self._name)
        commits = ledger[Commits].get_txids(self._name, self._bound_ms)
        # Compare the whole summary, because a loss may have been recorded and acknowledged between two requests.
        if (known_losses, commits) != self._sent:
            votes = losses.list_open_commits(self._replica, self._name) if self._sent is None else ()
            self._sent = (known_losses, commits)
            state = StoreState(index, bool(known_losses.open), commits, votes)
            self._conn.notify(STORE_STATE, list(state))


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

"""Queries the nodes for overdue outcomes, and again for those that could not be applied. in_doubt.py decides when.

A node delivers and retries an outcome that the ledger awaits. The instance receives any other in the response, and
paces its retries as the node does (node/transactions/retry_queue.py).
"""

import logging
from collections.abc import Sequence
from concurrent.futures import Executor
from typing import Any, Final

from raftcoord import limits
from raftcoord._internal.logs.sanitize import RateLimitedLogger, sanitize_error
from raftcoord.api.answers import UnreadableAnswer
from raftcoord.api.messages.inspection import RetryOutcomesRequest
from raftcoord.api.operations import (
    POSTPONED,
    RESOLVE_BRANCH,
    RETRY_OUTCOMES,
    STATUS_OF_BRANCH,
    BranchRequest,
    Operation,
    PostponedOutcome,
    ResolveBranchRequest,
)
from raftcoord.core.outcome_queries import FORGOTTEN_CODE, PROGRAM_CODE
from raftcoord.core.participant import AWAITS_LATER_STEP, FAILING_OUTCOME_ADVICE, IS_DELIVERED
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.participants.interface import Abort, Commit, Reply
from raftcoord.participants.worker.agenda import Agenda, loop_time
from raftcoord.participants.worker.health import StoreHealth
from raftcoord.participants.worker.in_doubt import InDoubtBranches
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.nodes import NodeLinks
from raftcoord.participants.worker.requests import RequestQueue
from raftcoord.rpc.codes import RpcError
from raftcoord.rpc.connection import Connection
from raftcoord.tls.principals import Role
from raftcoord.types import State, TxId, TxnStatus

_log = logging.getLogger("raftcoord.participants")

_RESOLVE_TIMEOUT_MS: Final = 3_000

_WITHHELD_QUERIES_PER_S: Final = 20
"""The rate of queries for outcomes that a node withholds. Each instance tracks all stuck branches."""


class OutcomeQueries:
    """Sends the queries that are due, and queues the outcomes that the nodes return."""

    def __init__(
        self,
        instance: Instance,
        agenda: Agenda,
        doubts: InDoubtBranches,
        nodes: NodeLinks,
        requests: RequestQueue,
        health: StoreHealth,
    ) -> None:
        self._instance = instance
        self._agenda = agenda
        self._doubts = doubts
        self._nodes = nodes
        self._requests = requests
        self._health = health
        self._forgotten: list[TxId] = []
        """The branches to cancel once a check has found that the store has lost no commits."""
        self._retry: tuple[TxId, float] | None = None
        """The branch whose outcome this instance is trying again, and the start of that attempt."""
        self._paused_until = 0.0
        self._log_postponed = RateLimitedLogger(_log, loop_time)

    def on_disconnect(self, conn: Connection) -> None:
        self._doubts.on_coordinator_lost(conn, loop_time() + self._instance.bounds.orphaned_grace_s)
        self.schedule()

    def schedule(self) -> None:
        self._health.schedule_report()
        if (at := self._doubts.next_query_at()) is not None:
            self._agenda.set_timer("queries", at, self.send_due)

    def send_due(self) -> None:
        conns = self._nodes.list_connections()
        if not conns:  # called again when a node is connected
            return
        name = self._instance.name
        for query in self._doubts.take_due_queries(loop_time()):
            conn = conns[(query.txid[-1] + query.number) % len(conns)]
            if query.resolve:
                self._send(conn, RESOLVE_BRANCH, ResolveBranchRequest(query.txid, name, _RESOLVE_TIMEOUT_MS))
            else:
                self._send(conn, STATUS_OF_BRANCH, BranchRequest(query.txid, name))
        self.schedule()

    def _send[R: tuple[Any, ...]](self, conn: Connection, operation: Operation[R, TxnStatus], request: R) -> None:
        txid: TxId = request[0]

        def on_reply(error: RpcError | None, result: Any) -> None:
            try:
                status = None if error is not None else operation.answer.read(result)
            except UnreadableAnswer:
                status = None
            if status is not None and status.state is State.UNDECIDED and not conn.closed:
                is_running = status.reason and (status.code != PROGRAM_CODE or self._doubts.may_have_program(txid))
                note = self._doubts.on_coordinator_found if is_running else self._doubts.record_not_running
                note(txid, conn, loop_time())
            if error is not None and error.detail.get(AWAITS_LATER_STEP):  # `raftcoord status` then shows the reason
                self._doubts.record_failure(txid, error.message, loop_time())
            if error is not None and error.detail.get(IS_DELIVERED) and self._doubts.claim_first_try(txid):
                # A node that has taken the outcome over cannot tell it from those that keep failing.
                self._nodes.send_to_all(RETRY_OUTCOMES, RetryOutcomesRequest(self._instance.name, (txid,)))
            if error is not None and (error.detail.get(AWAITS_LATER_STEP) or error.detail.get(IS_DELIVERED)):
                self._doubts.retry(txid, loop_time(), len(self._doubts) / _WITHHELD_QUERIES_PER_S)
                self.schedule()
            else:
                self._handle_status(txid, status)

        conn.call(operation.methods[Role.PARTICIPANT], operation.encode(request), on_reply)

    def _handle_status(self, txid: TxId, status: TxnStatus | None) -> None:
        """Queue a commit or abort if ``status`` has an outcome and the queue has room. Otherwise, query again later."""
        if txid not in self._doubts:
            return
        label = self._instance.label
        state = None if status is None else status.state
        delay_s = 0.0
        if status is not None and state is State.FORGOTTEN:  # an operator must record the outcome
            delay_s = self._instance.bounds.operator_poll_s
            self._doubts.record_failure(txid, status.reason, loop_time())
            self._log_postponed.warning(
                "participant %s: transaction %s stays prepared: %s", label, str(txid), status.reason
            )
        # A real abort can have the same code, but only from the no vote of a branch, which it then names.
        is_forgotten = status is not None and status.code == FORGOTTEN_CODE and not status.branch
        if is_forgotten and self._health.detects_losses():
            self._forgotten.append(txid)
            self._agenda.request("history")
        elif state in (State.COMMITTED, State.ABORTED) and self._begin_attempt(txid):
            _log.info("participant %s: a node reports that transaction %s is %s", label, txid, state)
            outcome = Commit(txid) if state is State.COMMITTED else Abort(txid)
            self._requests.add_queried(outcome, is_forgotten=is_forgotten)
        else:
            self._doubts.retry(txid, loop_time(), delay_s)
            self.schedule()

    def _begin_attempt(self, txid: TxId) -> bool:
        """Return whether the outcome may be queued now. Those that have failed are tried one at a time."""
        if not self._requests.has_room():
            return False
        if self._doubts.has_failed(txid):
            now = loop_time()
            if now < self._paused_until:
                return False
            self._retry = (txid, now)
            self._paused_until = now + limits.VOTER_WAIT_MS / 1000  # in case that the attempt hangs
        return True

    def on_applied(self, txid: TxId) -> None:
        """Record that the participant has applied an outcome from a query."""
        if self._retry is not None and self._retry[0] == txid:
            self.retry_now()

    def retry_now(self, txids: Sequence[TxId] = ()) -> None:
        """Try the outcomes of ``txids`` despite the pause. Without txids, end the pause."""
        for txid in txids:
            self._doubts.forget_attempts(txid, loop_time())
        if not txids:
            self._retry = None
            self._paused_until = 0.0
        self.schedule()

    def _pause_after(self, txid: TxId) -> None:
        """Pause if a retry has failed. The other instances retry too, so each gets a part of the time."""
        if self._retry is not None and self._retry[0] == txid:
            now = loop_time()
            cost_s = 0.0 if self._health.is_in_outage() else now - self._retry[1]
            self._retry = None
            share = self._instance.participant._parallel_calls / (1 + self._nodes.others)
            self._paused_until = now + limits.RETRY_PAUSE_FACTOR * cost_s / share

    async def check_history(self, executor: Executor) -> None:
        """Check that the store has lost no commits, and only then cancel the forgotten branches.

        Otherwise they are queried again. The nodes hold them for an operator once they have recorded the loss.
        """
        self._agenda.due.discard("history")
        forgotten, self._forgotten = self._forgotten, []
        is_intact = await self._health.verify_history(executor)
        for txid in forgotten:
            if is_intact and txid in self._doubts and self._begin_attempt(txid):
                self._requests.add_queried(Abort(txid), is_forgotten=True)
            else:
                self._doubts.retry(txid, loop_time())
        self.schedule()

    def postpone(self, txid: TxId, error: Reply, *, was_queried: bool) -> None:
        """Log and report that the participant could not apply an outcome, and query it again later."""
        assert isinstance(error, Exception)
        why = sanitize_error(describe_error(error))
        self._doubts.record_failure(txid, why, loop_time(), was_attempted=True)
        if not self._health.describe_trouble():
            self._log_postponed.warning(
                "participant %s could not finish transaction %s yet: %s. %s",
                self._instance.label,
                str(txid),
                error,
                FAILING_OUTCOME_ADVICE,
            )
        if was_queried:  # otherwise the node gets the error as the reply
            self._report_postponed(txid, why)
            self._pause_after(txid)
        self._doubts.retry(txid, loop_time())

    def _report_postponed(self, txid: TxId, why: str) -> None:
        """Report to a node that an outcome could not be applied, so that the cluster's status shows it."""
        if conns := self._nodes.list_connections():
            request = PostponedOutcome(txid, self._instance.name, why)
            conns[0].call(POSTPONED.methods[Role.PARTICIPANT], POSTPONED.encode(request), lambda *_: None)

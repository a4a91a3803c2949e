"""Records what the participant's replies mean for its branches, and sends them to the nodes."""

import logging
from collections.abc import Sequence

from raftcoord import limits
from raftcoord._internal.logs.sanitize import RateLimitedLogger, sanitize
from raftcoord.api.operations import UNDONE, UndoneBranch
from raftcoord.databases.error_descriptions import describe_error
from raftcoord.errors import StorageError
from raftcoord.participants.interface import Abort, AlreadyCommitted, Commit, NotPrepared, Prepare, Reply, Request
from raftcoord.participants.interface.outages import DatabaseBusy, NotStarted, StoreUnavailable
from raftcoord.participants.worker.agenda import Agenda, loop_time
from raftcoord.participants.worker.health import StoreHealth
from raftcoord.participants.worker.in_doubt import PROGRAM, InDoubtBranches
from raftcoord.participants.worker.inspection import Inspector
from raftcoord.participants.worker.instance import Instance
from raftcoord.participants.worker.links import IncomingRequest
from raftcoord.participants.worker.nodes import NodeLinks
from raftcoord.participants.worker.own_votes import OwnVotes
from raftcoord.participants.worker.queries import OutcomeQueries
from raftcoord.participants.worker.requests import RequestQueue
from raftcoord.rpc.connection import Connection
from raftcoord.telemetry.counters import BranchTally
from raftcoord.types import TxId, Verdict, Vote, VoteKind

_log = logging.getLogger("raftcoord.participants")


class ReplySender:
    """Passes each reply to the parts that track its branch, before the node receives it."""

    def __init__(
        self,
        instance: Instance,
        agenda: Agenda,
        doubts: InDoubtBranches,
        tally: BranchTally,
        inspector: Inspector,
        nodes: NodeLinks,
        requests: RequestQueue,
        votes: OwnVotes,
        health: StoreHealth,
        queries: OutcomeQueries,
    ) -> None:
        self._instance = instance
        self._agenda = agenda
        self._doubts = doubts
        self._tally = tally
        self._inspector = inspector
        self._nodes = nodes
        self._requests = requests
        self._votes = votes
        self._health = health
        self._queries = queries
        self._failure_log = RateLimitedLogger(_log, loop_time)

    def send(self, replies: Sequence[tuple[Request, Reply]]) -> None:
        label = self._instance.label
        served: list[tuple[IncomingRequest, Reply]] = []
        for request, reply in replies:
            answered = self._requests.take_running(request)
            if answered is None:
                _log.error("participant %s replied to a request that it did not receive: %r", label, request)
            elif isinstance(reply, NotStarted):
                answered.return_to_node(self._instance.name)
            else:
                self._record(request, reply, answered.conn, answered.is_call)
                served.append((answered, reply))
                if answered.is_forgotten and reply is None:
                    self._warn_of_forgotten_branch(request.txid)
        try:
            self._health.report_changes()  # first, so that the node moves the failed prepares to another instance
        finally:
            for answered, reply in served:
                answered.reply_from_participant(reply)

    def _warn_of_forgotten_branch(self, txid: TxId) -> None:
        # This is not rate-limited, because the log is the only list of these transactions.
        _log.warning(
            "participant %s cancelled transaction %s, which is older than the cluster's retention. No loss of commits "
            "was detected. If its store was restored from a backup anyway, compare it with its other branches",
            self._instance.label,
            txid,
        )

    def _record(self, request: Request, reply: Reply, conn: Connection | None, is_call: bool) -> None:
        """Update the in-doubt branches and the metrics after a reply from the participant."""
        txid = request.txid
        tally = self._tally
        kind = reply.kind if isinstance(reply, Vote) else None
        if kind is not None:
            tally.votes[kind] += 1
        if reply is None or kind is VoteKind.YES:  # a no vote may skip the store
            self._health.record_success()
        elif isinstance(reply, StoreUnavailable | StorageError) and not isinstance(reply, DatabaseBusy):
            self._health.record_error(reply)
        elif isinstance(request, Prepare) and isinstance(reply, Exception) and describe_error(reply) != str(reply):
            self._failure_log.warning("transaction %s: %s", str(txid), reply)  # the node receives only a part
        match request, reply:
            case Prepare(), _ if kind in (VoteKind.NO, VoteKind.READ_ONLY):
                self._requests.forget_client(txid)
            case Prepare(), _:
                self._votes.add(txid, reply)
                self._inspector.remember(request, reply)
                left_ms = request.deadline_ms - self._instance.env.wall_ms()
                # Clamped, because the wall clock may have been changed.
                left_s = min(max(left_ms, 0), limits.TIMEOUT_MS_MAX) / 1000 + self._instance.bounds.resolve_grace_s
                if conn is not None and conn.closed and not is_call:
                    left_s = self._instance.bounds.orphaned_grace_s
                    conn = None
                resolve_at = loop_time() + left_s
                if isinstance(reply, Vote):
                    self._doubts.add(txid, resolve_at, resolve_at, PROGRAM if is_call else conn)
                else:  # the branch may be prepared, and its coordinator may not send an outcome
                    self._agenda.request_at("sweep", resolve_at)
            case _, None:
                if txid in self._doubts:
                    tally.outcomes[Verdict.COMMIT if isinstance(request, Commit) else Verdict.ABORT] += 1
                self._drop_branch(txid)
                self._requests.forget_client(txid)
                if conn is None:
                    self._queries.on_applied(txid)
                if conn is None and isinstance(request, Abort):
                    self._nodes.send_to_all(UNDONE, UndoneBranch(txid, self._instance.name))
            case _, (NotPrepared() | AlreadyCommitted()) as error:
                _log.error("participant %s: %s", self._instance.label, sanitize(error))
                tally.record_failure("not prepared" if isinstance(error, NotPrepared) else "already committed")
                self._drop_branch(txid)
            case _, error:
                if not isinstance(error, DatabaseBusy):  # the lock would block another instance too
                    self._votes.record_failure(txid)
                tally.retries += 1
                tally.record_failure("outcome postponed")
                self._queries.postpone(txid, error, was_queried=conn is None)

    def _drop_branch(self, txid: TxId) -> None:
        self._doubts.drop(txid)
        self._votes.drop(txid)
        self._inspector.forget(txid)

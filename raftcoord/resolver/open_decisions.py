"""The part of a sweep that checks the decisions that the resource has not acknowledged."""

from collections.abc import Iterator
from typing import Final

from raftcoord import limits
from raftcoord.api import operations
from raftcoord.api.answers import FinishedSpan, Row
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import BranchStatus
from raftcoord.resolver.context import SweepContext
from raftcoord.resolver.results import COMMITTED_AGAINST_ABORT, SweepRecorder
from raftcoord.resolver.rules import ON_OPEN, Act
from raftcoord.types import TxId

RESOLVER_OPEN_PAGES: Final = 10
"""Pages of ROWS_MAX open decisions that the resolver reads in one pass.

The next pass continues where this one ended.
"""

_MISSING_MESSAGE: Final = "committed in the ledger, but neither prepared nor marked as committed in {0}: {1}"
_NAME_CONFLICT_MESSAGE: Final = (
    "committed in the ledger and not found here. It may be in the other database with this resource name; start that "
    "database's worker or resolver. If there is none any more, restart this resolver"
)
_CLOSE_CASE_ADVICE: Final = (
    "whether it was committed or lost. Compare it with the other branches of the transaction, correct the data if "
    "necessary, and close the case with: raftcoord txn close {0} --all --as NAME --why TEXT"
)
_NO_MARKER_TABLE_MESSAGE: Final = (
    "committed in the ledger and not prepared here. The marker table is missing, so the database cannot show "
    + _CLOSE_CASE_ADVICE
    + ". "
    "raftcoord resource init {0} creates the table for later transactions"
)
_NEW_MARKER_TABLE_MESSAGE: Final = (
    "committed in the ledger and not prepared here. The marker table is newer than the transaction, or was "
    "emptied, so it cannot show " + _CLOSE_CASE_ADVICE
)


class OpenDecisions:
    """Acknowledges the decisions whose branches are finished, and reports committed branches that are missing."""

    def __init__(self, context: SweepContext, recorder: SweepRecorder) -> None:
        self._context = context
        self._session = context.session
        self._recorder = recorder
        self._next_at = 0.0
        self._before: TxId | None = None
        self._finished_span: FinishedSpan | None = None

    def fetch(self, *, thorough: bool) -> Iterator[Row]:
        """Yield the decisions that this resource has not acknowledged, newest first.

        A backlog may span several sweeps. Without ``thorough``, the ledger is read only if that is due.
        """
        if not thorough and self._context.now() < self._next_at:
            return
        for _ in range(RESOLVER_OPEN_PAGES):
            page = self._context.ledger.admin.transactions("open", limit=limits.ROWS_MAX, before=self._before)
            yield from (row for row in page if self._context.name in row["outstanding"])
            if len(page) < limits.ROWS_MAX:
                self._before = None
                self._next_at = self._context.now() + self._context.bounds.open_ms / 1000
                return
            self._before = page[-1]["txid"]

    def check(self, rows: list[Row], prepared: set[Gid]) -> None:
        """Check the decisions from ``fetch``. ``prepared`` must have been listed after they were fetched."""
        self._finished_span = None
        for row in rows:
            if self._context.make_gid(row["txid"]) not in prepared:
                self._handle_open_decision(row)

    def _handle_open_decision(self, row: Row) -> None:
        context = self._context
        gid, now = context.make_gid(row["txid"]), context.now()
        branch = context.tracker.seen(("open", gid.txid), now)
        due_at = max(branch.next_at, branch.first_seen + context.safety_s)
        if now < due_at:
            again_s = max(due_at - now, context.bounds.every_ms / 1000)
            self._next_at = min(self._next_at, now + again_s)
            self._recorder.postpone(gid, branch, again_s)
            return
        branch.reason = ""
        with self._recorder.report_branch_errors(gid, branch):
            effect = self._session.run(self._session.dialect.status_from_marker(gid))  # it is known not to be prepared
            if effect is not BranchStatus.ABSENT:
                branch.absent_looks = 0
            match ON_OPEN[row["state"], effect]:
                case Act.COMPLETE:
                    self._recorder.acknowledge_finished(gid)
                case Act.SUSPECT if gid.txid.ms < self._fetch_finished_span().before_ms:
                    pass  # a node that lags behind listed it as open; its marker is already deleted
                case Act.SUSPECT if context.namesakes.has_seen_conflict:
                    self._recorder.record_failed_attempt(gid, branch, _NAME_CONFLICT_MESSAGE)
                case Act.SUSPECT if not self._would_have_marker(gid):
                    self._recorder.record_failed_attempt(gid, branch, _NEW_MARKER_TABLE_MESSAGE.format(context.name))
                case Act.SUSPECT if branch.is_lost(now):
                    self._recorder.record_damage(
                        gid, branch, _MISSING_MESSAGE.format(context.where, self._session.database.gone)
                    )
                case Act.DAMAGE:
                    self._recorder.record_damage(gid, branch, COMMITTED_AGAINST_ABORT)
                case Act.LEAVE:
                    self._recorder.record_failed_attempt(gid, branch, _NO_MARKER_TABLE_MESSAGE.format(context.name))
                case _:
                    self._recorder.schedule_recheck(gid, context.bounds.every_ms / 1000)

    def _would_have_marker(self, gid: Gid) -> bool:
        """Return whether a missing marker proves that the branch was not committed.

        A missing marker proves nothing if the transaction is older than the marker table. It also proves nothing for an
        old transaction from before a cluster restore, because the backup can bring back completed decisions whose
        markers were already deleted.
        """
        if not self._session.run(self._session.dialect.marker_table_predates(gid)):
            return False
        return gid.txid.ms >= self._fetch_finished_span().since_ms - self._context.bounds.retention_ms_min

    def _fetch_finished_span(self) -> FinishedSpan:
        """Return the span of finished transactions, as confirmed by a majority of the nodes. Cached for one sweep."""
        if self._finished_span is None:
            self._finished_span = self._context.ledger.ask(operations.FINISHED)
        return self._finished_span

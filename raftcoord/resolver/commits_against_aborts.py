"""The part of a sweep that checks aborted transactions."""

from raftcoord import limits
from raftcoord.api.answers import Row
from raftcoord.resolver.context import SweepContext
from raftcoord.resolver.results import COMMITTED_AGAINST_ABORT, SweepRecorder
from raftcoord.types import TxId


class CommitsAgainstAborts:
    """Detects branches that were committed manually despite an abort, by looking for their markers."""

    def __init__(self, context: SweepContext, recorder: SweepRecorder) -> None:
        self._context = context
        self._session = context.session
        self._recorder = recorder
        self._next_at = 0.0
        self._before: TxId | None = None

    def check(self, *, thorough: bool) -> None:
        """Check the newest page of aborted transactions and one older page, if that is due or ``thorough`` is true.

        Older pages matter because a branch can stay prepared while no resolver runs, and be committed long after the
        abort.
        """
        if not thorough and self._context.now() < self._next_at:
            return
        newest = self._context.ledger.admin.transactions("aborted", limit=limits.ROWS_MAX)
        self._detect_commits_after_abort(newest)
        if len(newest) == limits.ROWS_MAX:
            before = self._before or newest[-1]["txid"]
            older = self._context.ledger.admin.transactions("aborted", limit=limits.ROWS_MAX, before=before)
            self._detect_commits_after_abort(older)
            self._before = older[-1]["txid"] if len(older) == limits.ROWS_MAX else None
        self._next_at = self._context.now() + self._context.bounds.aborted_ms / 1000

    def _detect_commits_after_abort(self, aborted: list[Row]) -> None:
        gids = [self._context.make_gid(row["txid"]) for row in aborted]
        if not gids:
            return
        marked = self._session.run(self._session.dialect.find_marked_gids(gids))
        for gid in [gid for gid in gids if str(gid) in marked]:
            branch = self._context.tracker.seen(("aborted", gid.txid), self._context.now())
            with self._recorder.report_branch_errors(gid, branch):
                if not branch.recorded:
                    damages = self._context.ledger.admin.damages(gid.txid).shown
                    branch.recorded = any(each.branch == gid.branch and each.acknowledged_by for each in damages)
                self._recorder.record_damage(gid, branch, COMMITTED_AGAINST_ABORT)

"""The part of a sweep that finishes prepared branches, and reports those that belong to others."""

import logging
from typing import Final

from raftcoord import limits
from raftcoord.api import operations
from raftcoord.core.outcome_queries import FORGOTTEN_CODE
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import BranchStatus, PreparedBranchInfo
from raftcoord.resolver.context import SweepContext
from raftcoord.resolver.holds import STUCK_MESSAGE, BranchHolders
from raftcoord.resolver.joined import JoinedBranches
from raftcoord.resolver.results import COMMITTED_AGAINST_ABORT, SweepRecorder
from raftcoord.resolver.rules import ON_ANSWER, ON_EFFECT, Act, TrackedBranch
from raftcoord.types import Answer, State, TxId

RESOLVER_TRIES_QUIET: Final = 3
"""The number of failed attempts to finish a branch that go unreported.

Early failures are expected, because the session that prepared the branch may take a moment to close.
"""
RESOLVER_ELSEWHERE_MS: Final = 60_000
"""How long another resource's branch may stay prepared here before it is reported (ms).

Such a branch suggests that the other resource's URL is wrong.
"""

log: Final = logging.getLogger("raftcoord.resolver")

_LIVENESS_RECHECK_S: Final = limits.HEARTBEAT_EVERY_MS / 1000
"""The delay before rechecking a transaction whose application is still alive (s)."""
_STRANDED_MESSAGE: Final = (
    "it belongs to another cluster and keeps its locks. Start that cluster's nodes and resolver. If its ledger is "
    "lost, run: raftcoord resource finish-lost {0}"
)


class PreparedBranches:
    """Commits or rolls back the resource's prepared branches, by the ledger's response about each."""

    def __init__(self, context: SweepContext, recorder: SweepRecorder, joined: JoinedBranches) -> None:
        self._context = context
        self._session = context.session
        self._recorder = recorder
        self._joined = joined
        self._holders = BranchHolders(context, recorder)

    def finish(self, listed: list[PreparedBranchInfo]) -> None:
        """Finish the due branches among ``listed``, which are all that the server lists."""
        # The oldest first. XA RECOVER has no order, so under a backlog a branch could outlast many restarts.
        mine = sorted(filter(self._is_responsible_for, listed), key=lambda each: each.gid.txid)
        self._holders.update([each.gid for each in mine])
        for each in mine:
            self._handle_prepared(each)
        self._report_old_foreign_branches(listed)

    def _is_responsible_for(self, each: PreparedBranchInfo) -> bool:
        """Return whether this resolver is responsible for the branch, and update the sweep report.

        A branch from another cluster is counted as foreign. A branch from this cluster is reported as unresolved if no
        resolver appears to be responsible for it.
        """
        gid = each.gid
        if gid.cluster != self._context.cluster:
            self._recorder.count_foreign()
            return False
        if gid.branch == self._context.name and each.here:
            self._recorder.record_prepared(gid)
            return True
        if gid.branch == self._context.name:
            self._recorder.report_unresolved(
                gid,
                f"it is prepared in database {each.database!r}, but the resource's url names another one; "
                "correct the url",
            )
        elif gid.branch not in self._context.resources and gid.branch not in self._context.namesakes.served:
            # The resolver of another service on this server may have started since the last reports were read.
            age_ms = self._track_age_s(gid) * 1000
            if not self._context.namesakes.served or age_ms > 2 * limits.REPORT_EVERY_MS:
                self._recorder.report_unresolved(
                    gid, "cluster.yaml has no resource with that name; add it, and restart the resolver"
                )
        elif each.here and self._track_age_s(gid) > RESOLVER_ELSEWHERE_MS / 1000:
            self._recorder.report_unresolved(
                gid,
                f"it has been prepared here for a long time, but belongs to resource {gid.branch!r}: check that the "
                "url of that resource names this database",
            )
        return False

    def _track_age_s(self, gid: Gid) -> float:
        """Record that the branch was seen, and return the time since it was first seen."""
        return self._context.tracker.seen(gid, self._context.now()).age(self._context.now(), None)

    def _report_old_foreign_branches(self, listed: list[PreparedBranchInfo]) -> None:
        foreign = [each for each in listed if each.here and each.gid.cluster != self._context.cluster]
        now = self._context.now()
        ages_s = {each.gid: self._context.tracker.seen(each.gid, now).age(now, each.age_s) for each in foreign}
        old = [each for each in foreign if ages_s[each.gid] * 1000 >= limits.PREPARED_LATE_MS]
        for each in self._session.run(self._session.dialect.locate_branches(old)) if old else ():
            if each.here:
                self._recorder.count_stranded()
                self._recorder.record_age(ages_s[each.gid])
                self._recorder.report_unresolved(each.gid, _STRANDED_MESSAGE.format(each.gid.cluster))

    def _handle_prepared(self, each: PreparedBranchInfo) -> None:
        gid, now = each.gid, self._context.now()
        branch = self._context.tracker.seen(gid, now)
        age_s = branch.age(now, each.age_s)
        self._recorder.record_age(age_s)
        settle_s = self._context.bounds.settle_ms / 1000
        if age_s < settle_s or now < branch.next_at:
            self._recorder.postpone(gid, branch, max(settle_s - age_s, branch.next_at - now))
            return
        branch.reason = ""
        with self._recorder.report_branch_errors(gid, branch):
            answer = self._fetch_outcome(gid, final=age_s >= self._context.safety_s)
            act = ON_ANSWER[answer.state]
            if act is Act.COMMIT and answer.reason and self._joined.read_flag():
                act = self._joined.action_for_manual_commit(gid)
            if act is Act.AGAIN:
                until_final_s = self._context.safety_s - age_s
                self._recorder.schedule_recheck(gid, until_final_s if until_final_s > 0 else _LIVENESS_RECHECK_S)
            elif act is Act.LEAVE:
                self._recorder.wait_for_operator(gid, branch, answer.reason, now)
            else:
                self._finish_branch(gid, act, branch)

    def _fetch_outcome(self, gid: Gid, *, final: bool) -> Answer:
        """Return the ledger's outcome for the branch.

        If ``final`` is true and the transaction is undecided, this call aborts the transaction, unless the application
        is still running it.
        """
        answer = self._context.ledger.status(gid.txid)
        if answer.state is State.UNDECIDED and (answer.reason or not final):  # see with_running_reason
            return answer
        answer = self._context.ledger.resolve(gid.txid, branch=gid.branch)
        if answer.code == FORGOTTEN_CODE and not answer.branch:
            if self._report_lost_commits(gid):
                return self._context.ledger.resolve(gid.txid, branch=gid.branch)
            name = self._context.name
            log.warning("%s: rolling back %s, which is older than the retention; no loss was detected", name, gid)
        return answer

    def _report_lost_commits(self, forgotten: Gid) -> bool:
        """Report a loss if the database lacks a commit that is not older than this branch. Return whether it does.

        A restored backup can hold a branch that has committed since. The markers since the oldest prepared branch are
        never deleted, so a missing one is lost.
        """
        latest = self._context.ledger.ask(operations.LATEST_COMMITS, forgotten.branch)["txids"]
        gids = [self._context.make_gid(txid) for txid in map(TxId.parse, latest) if txid >= forgotten.txid]
        marked = self._session.run(self._session.dialect.find_marked_gids(gids)) if gids else ()
        lost = [gid.txid for gid in gids if str(gid) not in marked]
        if lost:
            self._context.other_hosts.check()  # an old primary lacks the commits made after the failover
            self._context.ledger.ask(operations.REPORT_LOSS, forgotten.branch, lost)
        return bool(lost)

    def _finish_branch(self, gid: Gid, act: Act, branch: TrackedBranch) -> None:
        if self._holders.postpone_if_held(gid, act, branch):
            return
        end = self._session.dialect.commit_prepared if act is Act.COMMIT else self._session.dialect.rollback_prepared
        effect = self._session.run(end(gid))
        self._joined.expire_flag()
        match ON_EFFECT[act, effect]:
            case Act.COMPLETE:
                self._recorder.acknowledge_commit(gid)
            case Act.NOTHING:
                self._recorder.count_rollback()
            case Act.DAMAGE if self._context.ledger.status(gid.txid).state is not State.ABORTED:
                # This process stalled between the query and the rollback, while the branch was committed and then
                # forgotten.
                self._recorder.count_rollback()
            case Act.DAMAGE:
                self._recorder.record_damage(gid, branch, COMMITTED_AGAINST_ABORT)
            case _:
                self._recorder.count_failure()
                if effect is BranchStatus.PREPARED and self._holders.postpone_after_failure(gid):
                    return
                branch.retry_later(self._context.now(), self._context.chance())
                if branch.tries > RESOLVER_TRIES_QUIET:
                    branch.reason = STUCK_MESSAGE.format(act.value)
                self._recorder.postpone(gid, branch, branch.next_at - self._context.now())

"""Records the results of a sweep: in its report, in the retry state, and in the ledger."""

import contextlib
import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from raftcoord.databases.error_descriptions import quote_error
from raftcoord.databases.gid import Gid
from raftcoord.databases.protocols import ConnectionLost, SqlError
from raftcoord.errors import InDoubt, Overloaded, RaftcoordError, Unavailable
from raftcoord.resolver.context import SweepContext
from raftcoord.resolver.rules import TrackedBranch
from raftcoord.types import TxId

log: Final = logging.getLogger("raftcoord.resolver")

COMMITTED_AGAINST_ABORT: Final = (
    "the ledger has ABORTED, but the branch has a marker in the database, so it was committed"
)


class BranchLeft(NamedTuple):
    """A branch that the resolver could not finish or found damaged, and the reason."""

    gid: Gid
    why: str

    def to_json(self) -> dict[str, str]:
        return {"txid": str(self.gid.txid), "branch": self.gid.branch, "gid": str(self.gid), "why": self.why}


def by_reason(left: Iterable[BranchLeft]) -> list[str]:
    """Group the branches by reason, and return one line of text per reason.

    Each line names the group's first branch, how many more branches the group has, and the reason.
    """
    found: dict[str, list[Gid]] = {}
    for gid, why in left:
        found.setdefault(why, []).append(gid)
    return [f"{same[0]}{f' and {len(same) - 1} more' if len(same) > 1 else ''}: {why}" for why, same in found.items()]


@dataclass
class SweepReport:
    """The result of one sweep, or the merged results of several."""

    prepared: list[TxId] = field(default_factory=list)
    """Transactions with a branch of this resource that was listed as prepared."""
    foreign: int = 0
    """Prepared branches of other clusters."""
    stranded: int = 0
    """The number of old foreign branches that lock rows in this database. They are also listed in ``left``."""
    waiting: set[Gid] = field(default_factory=set)
    """Branches to check again, because they are too recent or the last attempt failed."""
    committed: int = 0
    rolled_back: int = 0
    completed: int = 0
    """Branches that had been finished and are now acknowledged to the ledger."""
    damaged: list[BranchLeft] = field(default_factory=list)
    """Branches whose damage this sweep recorded."""
    left: list[BranchLeft] = field(default_factory=list)
    failures: int = 0
    """Attempts that did not finish their branch."""
    oldest_s: float = 0.0
    """How long the oldest branch has been prepared (s)."""
    next_s: float = 1.0
    """The maximum delay before the next sweep (s)."""

    def text(self) -> str:
        """Summarize the actions taken, or return "" if there were none."""
        actions = {
            "committed": self.committed,
            "rolled back": self.rolled_back,
            "found complete": self.completed,
            "damaged": len(self.damaged),
        }
        return ", ".join(f"{count} {action}" for action, count in actions.items() if count)

    def add(self, later: SweepReport) -> None:
        """Merge the report of a ``later`` sweep into this report.

        The counts of actions are added together. The fields that describe unfinished branches are replaced with the
        values from ``later``.
        """
        self.committed += later.committed
        self.rolled_back += later.rolled_back
        self.completed += later.completed
        self.damaged += later.damaged
        self.failures += later.failures
        self.prepared, self.foreign, self.waiting, self.left = later.prepared, later.foreign, later.waiting, later.left
        self.next_s, self.stranded = later.next_s, later.stranded

    def to_json(self) -> dict[str, Any]:
        return {
            "committed": self.committed,
            "rolled_back": self.rolled_back,
            "completed": self.completed,
            "prepared": len(self.prepared),
            "foreign": self.foreign,
            "waiting": len(self.waiting),
            "damaged": [each.to_json() for each in self.damaged],
            "left": [each.to_json() for each in self.left],
        }


class SweepRecorder:
    """Records what the current sweep has found and done."""

    def __init__(self, context: SweepContext) -> None:
        self._context = context
        self._session = context.session
        self._report = SweepReport()
        self._has_asked_hosts = False

    def begin(self) -> SweepReport:
        """Begin a sweep, and return the report that the other methods fill in."""
        self._report = SweepReport(next_s=self._context.bounds.every_ms / 1000)
        self._has_asked_hosts = False
        return self._report

    def record_prepared(self, gid: Gid) -> None:
        self._report.prepared.append(gid.txid)

    def record_age(self, age_s: float) -> None:
        self._report.oldest_s = max(self._report.oldest_s, age_s)

    def count_foreign(self) -> None:
        self._report.foreign += 1

    def count_stranded(self) -> None:
        self._report.stranded += 1

    def count_rollback(self) -> None:
        self._report.rolled_back += 1

    def count_failure(self) -> None:
        self._report.failures += 1

    def acknowledge_commit(self, gid: Gid) -> None:
        """Acknowledge a branch that this sweep has committed."""
        self._acknowledge(gid)
        self._report.committed += 1

    def acknowledge_finished(self, gid: Gid) -> None:
        """Acknowledge a branch that was finished before this sweep."""
        self._acknowledge(gid)
        self._report.completed += 1

    @contextlib.contextmanager
    def report_branch_errors(self, gid: Gid, branch: TrackedBranch) -> Iterator[None]:
        """Catch and report errors that affect only this branch. Database and node outages propagate."""
        try:
            yield
        except SqlError as error:
            self.record_failed_attempt(gid, branch, quote_error(error, self._session.database.format_error(error)))
        except (
            ConnectionLost,
            Unavailable,
            Overloaded,
            InDoubt,
        ):  # database and node failures affect every branch
            raise
        except RaftcoordError as error:  # for example, a txid that lies in the future
            self.record_failed_attempt(gid, branch, quote_error(error))

    def record_failed_attempt(self, gid: Gid, branch: TrackedBranch, why: str) -> None:
        """Count a failed attempt, report the branch as unresolved with the reason ``why``, and schedule a retry."""
        self._report.failures += 1
        branch.reason = why
        branch.retry_later(self._context.now(), self._context.chance())
        self.report_unresolved(gid, why)

    def report_unresolved(self, gid: Gid, why: str) -> None:
        self._report.left.append(BranchLeft(gid, why))

    def wait_for_operator(self, gid: Gid, branch: TrackedBranch, why: str, now: float) -> None:
        """Report a branch whose outcome only an operator can decide, and schedule the next query."""
        branch.reason = why
        branch.ask_again(now, len(self._report.left))
        self.report_unresolved(gid, why)

    def postpone(self, gid: Gid, branch: TrackedBranch, seconds: float) -> None:
        """Schedule another check of the branch after ``seconds``, unless its last attempt failed.

        If the last attempt recorded a failure reason, the branch is reported as unresolved with that reason.
        """
        if branch.reason:
            self.report_unresolved(gid, branch.reason)
        else:
            self.schedule_recheck(gid, seconds)

    def schedule_recheck(self, gid: Gid, seconds: float) -> None:
        self._report.waiting.add(gid)
        self._report.next_s = min(self._report.next_s, max(seconds, 0.0))

    def _acknowledge(self, gid: Gid) -> None:
        """Wait for the database's standbys to catch up, and then acknowledge the branch to the ledger.

        The ledger may forget a decision once it is acknowledged. Without the wait, a database failover could bring back
        the prepared branch after its decision was forgotten.
        """
        self._session.run(self._session.dialect.wait_for_standby())
        self._context.ledger.complete(gid.txid, [gid.branch])

    def record_damage(self, gid: Gid, branch: TrackedBranch, what: str) -> None:
        """Report the branch's damage to the ledger once, and schedule a recheck in case an operator repairs it."""
        branch.retry_later(self._context.now(), self._context.chance())
        if branch.recorded:
            return
        if not self._has_asked_hosts:  # an old primary lacks the commits made after the failover
            self._context.other_hosts.check()
            self._has_asked_hosts = True
        self._context.ledger.admin.report_damage(gid.txid, gid.branch, what)
        branch.recorded = True
        self._report.damaged.append(BranchLeft(gid, what))
        log.critical("DAMAGE: transaction %s, branch %s: %s (raftcoord txn ls --heuristic)", gid.txid, gid.branch, what)

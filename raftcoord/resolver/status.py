"""The state of one resource's resolver, as shown in the log, the metrics and the reports to the nodes.

Each change in reachability is logged once. Passwords are removed from the log and the reports.
"""

import logging
from enum import Enum
from typing import Any, Final

from raftcoord import limits
from raftcoord.api.messages.handoff import BranchOutcome
from raftcoord.api.reports.problems import STOPPING_MS, ReportRequest
from raftcoord.databases.error_descriptions import ErrorText, describe_error
from raftcoord.errors import RaftcoordError
from raftcoord.resolver.context import ResolverSettings
from raftcoord.resolver.namesakes import NameConflictDetector
from raftcoord.resolver.pausing import PauseController
from raftcoord.resolver.results import BranchLeft, SweepReport, by_reason
from raftcoord.telemetry.counters import BranchTally
from raftcoord.types import Verdict

log: Final = logging.getLogger("raftcoord.resolver")


class FailureKind(Enum):
    """Why a resource cannot be swept. The names are labels of a metric."""

    UNREACHABLE = "it cannot be reached"
    LOGIN = "user, password or database of its url are wrong, or the server is full"
    STANDBY = "it cannot commit"
    REFUSES = "it refuses to list its branches"
    SETUP = "it is not set up as cluster.yaml says"
    NODES = "the nodes do not answer for it"
    BUG = "a bug"


class ResourceStatus:
    """Records the results of a resource's sweeps, and compares them with the reports of other resolvers.

    Only the thread that sweeps may record results. Any thread can read them.
    """

    def __init__(self, settings: ResolverSettings, pause: PauseController, namesakes: NameConflictDetector) -> None:
        self._settings = settings
        self._pause = pause
        self._namesakes = namesakes
        self._trouble = ""
        self._trouble_kind: FailureKind | None = None
        self._trouble_since = 0.0
        self._latest: SweepReport | None = None
        self._logged: dict[BranchLeft, bool] = {}
        self._is_stopping = False
        self.tally = BranchTally(settings.label, lambda: (self._latest or SweepReport()).prepared, settings.wall_ms)
        """The counters that are exported as metrics."""

    @property
    def trouble(self) -> str:
        """The error that currently prevents sweeping, or ""."""
        return self._trouble

    @property
    def reporter(self) -> str:
        """The id under which this resolver sends its periodic status reports.

        The id begins with a prefix that identifies the database to other resolvers.
        """
        return self._namesakes.make_reporter_id(self._pause.random_id)

    def report(self, reporter: str) -> ReportRequest | None:
        """Return a status report with the id ``reporter``, or None before the first sweep has ended."""
        settings = self._settings
        trouble, latest = describe_error(self._trouble), self._latest
        if latest is None and not trouble:
            return None
        latest = latest or SweepReport()
        trouble_ms = int((settings.now() - self._trouble_since) * 1000) if trouble else STOPPING_MS * self._is_stopping
        lines = by_reason(each._replace(why=describe_error(each.why)) for each in latest.left)
        left = settings.config.scrub("; ".join(filter(None, (self._namesakes.conflict, *lines))))
        trouble, left = (text[: limits.REASON_LENGTH_MAX] for text in (trouble, left))
        prepared = len(latest.prepared) + latest.stranded
        return ReportRequest(settings.name, reporter, trouble, trouble_ms, prepared, int(latest.oldest_s * 1000), left)

    def compare_with_others(self) -> None:
        """Fetch other resolvers' reports to detect name conflicts and to pause or resume. Safe during a sweep."""
        try:
            reports = self.fetch_reports()
        except RaftcoordError:
            self._pause.extend(self._settings.now())
            return
        was_on = self._pause.is_on  # while paused, a restored database would look like a name conflict
        self._namesakes.compare(each for each in reports if not was_on or each["branch"] != self._settings.name)
        if (own := self.report(self.reporter)) is not None:
            self._pause.update(own._asdict(), reports, self._settings.now())
        if self._pause.is_on != was_on:
            log.debug("%s: the resolver %s", self._settings.label, "resumes" if was_on else "pauses")

    def fetch_reports(self) -> list[dict[str, Any]]:
        """Return the latest reports of all resolvers from a node."""
        return self._settings.ledger.admin.node_info()["reports"]

    def record_stop(self) -> None:
        self._is_stopping = True

    def record_pause(self) -> None:
        """Discard the last sweep's result, which would go stale."""
        self._latest = SweepReport()
        self._trouble, self._trouble_kind = "", None

    def record_outcomes(self, done: list[BranchOutcome]) -> None:
        self.tally.outcomes.update(each.verdict for each in done)

    def record_failure(self, kind: FailureKind, why: str) -> None:
        self.tally.reachable = False
        self.tally.record_failure(kind.name.lower())
        if not self._trouble:
            self._trouble_since = self._settings.now()
        scrub = self._settings.config.scrub
        self._trouble = ErrorText(scrub(f"{kind.value}: {why}"), scrub(f"{kind.value}: {describe_error(why)}"))
        if kind != self._trouble_kind:
            log.warning("%s (%s): %s; trying again", self._settings.label, self._settings.where, self._trouble)
        self._trouble_kind = kind

    def record_sweep(self, report: SweepReport) -> None:
        if self._trouble:
            log.info("%s (%s): reachable again", self._settings.label, self._settings.where)
        self._trouble, self._trouble_kind, self._latest = "", None, report
        tally = self.tally
        tally.reachable = True
        tally.outcomes[Verdict.COMMIT] += report.committed
        tally.outcomes[Verdict.ABORT] += report.rolled_back
        tally.retries += report.failures
        tally.left_alone = len(report.left)
        if report.damaged:
            tally.record_failure("damage")
        if text := report.text():
            log.info("%s: %s", self._settings.label, text)
        for line in by_reason(left for left in report.left if left not in self._logged):
            log.warning("%s: left alone: %s", self._settings.label, self._settings.config.scrub(line))
        self._logged = dict.fromkeys([*report.left, *self._logged][: max(len(report.left), limits.ROWS_MAX)], True)

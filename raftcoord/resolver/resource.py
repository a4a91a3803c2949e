"""One resource over time: the resolver connects to it, sweeps it, and reconnects after a failure.

A database that cannot be reached is tried again every half second at most. Each change between reachable and
unreachable is one line in the log. No error ends the loop: a bug is logged, and the resolver reconnects. The log never
shows a password.
"""

from __future__ import annotations

import logging
import math
import random
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from enum import Enum
from typing import Any, Final, TypeVar

from raftcoord import limits
from raftcoord._internal import env
from raftcoord._internal.backoff import backoff
from raftcoord._internal.env import monotonic
from raftcoord.api import operations
from raftcoord.api.answers import FinishedSpan
from raftcoord.api.handoff import HandedOutcome
from raftcoord.api.problems import ReportRequest
from raftcoord.databases import drivers
from raftcoord.databases.owners import Owner, claim
from raftcoord.databases.programs import ConnectionLost, LoginRefused, SqlError
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable
from raftcoord.limits import ResolverBounds
from raftcoord.resolver.failover import OtherHosts
from raftcoord.resolver.namesakes import Namesakes
from raftcoord.resolver.pausing import Pause
from raftcoord.resolver.rules import BranchTracker
from raftcoord.resolver.sweep import BranchLeft, ResolverLedger, Sweep, SweepReport, by_reason
from raftcoord.telemetry.counters import BranchTally
from raftcoord.types import TxId, Verdict

_T = TypeVar("_T")

RESOLVER_BACKOFF_MS_MIN: Final = 100
RESOLVER_BACKOFF_MS_MAX: Final = 500
"""The pause before the resolver tries again to reach a database or a node (ms). It doubles from the first value to the
second. It is short because locks are held until then.
"""


log: Final = logging.getLogger("raftcoord.resolver")

_RANDOM: Final = random.SystemRandom().random
_PAUSE_S_MIN: Final = 0.02
_ONCE_PAUSE_S_MAX: Final = 0.25


class _Trouble(Enum):
    """Why a resource cannot be swept. The names are labels of a metric."""

    UNREACHABLE = "it cannot be reached"
    LOGIN = "user, password or database of its url are wrong, or the server is full"
    REFUSES = "it refuses to list its branches"
    SETUP = "it is not set up as cluster.yaml says"
    NODES = "the nodes do not answer for it"
    BUG = "a bug"


class Resource:
    """The resource of ``config``. Use it from one thread at a time; ``report`` can be called from any thread.

    ``resources``: the names of all resources; ``elsewhere``: those whose url leads to another database; ``ledger``: may
    be shared. ``safety_s``: how long an undecided branch is left to its program. The others replace the network, clocks
    and randomness: ``connect`` takes a url, ``now`` returns seconds, ``wall_ms`` Unix time, and ``chance`` a number
    from 0 to 1. ``label``: its name in logs and metrics; the default is the name in cluster.yaml. ``may_pause``: see
    pausing.py.

    Raises ConfigError if the url cannot be used.
    """

    def __init__(
        self,
        config: ResourceConfig,
        resources: frozenset[str],
        ledger: ResolverLedger,
        *,
        safety_s: float,
        elsewhere: frozenset[str] = frozenset(),
        connect: Callable[[str], DriverSession] = drivers.connect,
        now: Callable[[], float] = monotonic,
        chance: Callable[[], float] = _RANDOM,
        wall_ms: Callable[[], int] = env.wall_ms,
        bounds: ResolverBounds = ResolverBounds(),
        label: str = "",
        may_pause: bool = False,
    ) -> None:
        self.name = config.name
        self.label = label or config.name
        self.where = config.shown()
        self.trouble = ""
        """Why it cannot be swept at present, or ""."""
        self.tally = BranchTally(self.label, lambda: [] if self._latest is None else self._latest.prepared, wall_ms)
        """Numbers for metrics."""
        self.sweeping = threading.Lock()
        """``run`` holds it during each sweep, so another thread can take it to pause the sweeps."""
        self.report_due = threading.Event()
        """``run`` sets it when the database has become usable or identified, because services wait for that report."""
        self.config = config
        self._namesakes = Namesakes(self.name)
        self._is_running = False
        self._url = config.url()
        self._database = config.database()
        self.pause = Pause(config.scrub(self._url), is_allowed=may_pause and self._database.server is not None)
        self._resources = resources
        self._elsewhere = elsewhere
        self._ledger = ledger
        self._safety_s = safety_s
        self._now = now
        self._connect = connect
        self._chance = chance
        self._wall_ms = wall_ms
        self._bounds: Final = bounds
        self._latest: SweepReport | None = None
        self._trouble_kind: _Trouble | None = None
        self._trouble_since = 0.0
        self._tracker = BranchTracker(bounds)
        self._session: DriverSession | None = None
        self._owner: Owner | None = None
        self._sweep: Sweep | None = None
        self._failures = 0
        self._logged: dict[BranchLeft, bool] = {}
        self._forget_at = now() + bounds.forget_ms / 1000
        self._connected_at = 0.0
        self._identify_at = math.inf

    def run(self, stop: threading.Event, after_sweep: Callable[[], None] = lambda: None) -> None:
        """Sweep repeatedly until ``stop`` is set."""
        self._is_running = True
        before = ""
        while not stop.is_set():
            with self.sweeping:
                pause_s = self._release() if self.pause.is_on else self.step()
            after_sweep()
            working_as = "" if self.trouble else self.reporter
            if working_as and working_as != before:
                self.report_due.set()
            before = working_as
            stop.wait(pause_s)
        with self.sweeping:
            self.close()

    @property
    def takes_outcomes(self) -> bool:
        """Whether it is connected to a database in which a service joins transactions. Any thread can read it."""
        sweep = self._sweep
        return sweep is not None and sweep.joins and not self.pause.is_on

    def carry_out(self, outcomes: Iterable[HandedOutcome]) -> list[TxId]:
        """Finish branches whose outcomes a node has handed over, and return those that are finished."""
        sweep = self._sweep
        if sweep is None or not sweep.joins:
            return []
        done = self._attempt(lambda: sweep.carry_out(outcomes)) or []
        self.tally.outcomes.update(each.verdict for each in done)
        return [each.txid for each in done]

    def _release(self) -> float:
        """Close the connection, and drop the findings, which are outdated when the pause ends."""
        self._tracker, self._latest = BranchTracker(self._bounds), SweepReport()
        self.trouble, self._trouble_kind = "", None
        self.close()
        return self._bounds.every_ms / 1000

    def once(self, deadline: float) -> SweepReport | None:
        """Sweep until no branch that the first sweep found is waiting, or until ``deadline``.

        None if it cannot be swept.
        """
        total = SweepReport()
        waiting: set[Any] | None = None
        while True:
            report = self.look(thorough=True)
            if report is None:
                return None if waiting is None else total
            total.add(report)
            waiting = report.waiting if waiting is None else waiting & report.waiting
            if not waiting or self._now() >= deadline:
                return total
            time.sleep(min(report.next_s, _ONCE_PAUSE_S_MAX))

    def step(self) -> float:
        """Sweep once. Returns the pause until the next sweep (s)."""
        report = self.look()
        if report is not None:
            self._failures = 0
            return max(_PAUSE_S_MIN, report.next_s)
        pause_ms = backoff(self._failures, RESOLVER_BACKOFF_MS_MIN, RESOLVER_BACKOFF_MS_MAX)
        self._failures += 1
        return pause_ms / 1000 * (0.5 + self._chance() / 2)

    def look(self, *, thorough: bool = False) -> SweepReport | None:
        """Connect if necessary, and sweep once. Returns None if that fails; ``trouble`` then has the reason."""

        def sweep() -> SweepReport:
            report = self._connected().run(thorough=thorough)
            self._clean_up()
            return report

        if (report := self._attempt(sweep)) is not None:
            self._swept(report)
        return report

    def _attempt(self, work: Callable[[], _T]) -> _T | None:
        try:
            return work()
        except LoginRefused as error:
            self._disconnect(_Trouble.LOGIN, str(error))
        except ConnectionLost as error:
            self._disconnect(_Trouble.UNREACHABLE, str(error))
        except SqlError as error:
            self._disconnect(_Trouble.REFUSES, self._database.explained(error))
        except ConfigError as error:
            self._disconnect(_Trouble.SETUP, str(error))
        except RaftcoordError as error:
            self._set_trouble(_Trouble.NODES, str(error))
        except Exception:
            shown = self.config.scrub(traceback.format_exc())
            log.error("%s: a bug in raftcoord or in the driver; reconnecting\n%s", self.label, shown)
            self._disconnect(_Trouble.BUG, "see above")
        return None

    def report(self, reporter: str) -> ReportRequest | None:
        """The state to report to the nodes, or None before the first sweep has ended.

        ``reporter``: see ReportRequest.
        """
        trouble, latest = self.trouble, self._latest
        if latest is None and not trouble:
            return None
        latest = latest or SweepReport()
        trouble_ms = int((self._now() - self._trouble_since) * 1000) if trouble else 0
        left = self.config.scrub("; ".join(filter(None, (self._namesakes.conflict, *by_reason(latest.left)))))
        trouble, left = (text[: limits.REASON_LENGTH_MAX] for text in (trouble, left))
        prepared = len(latest.prepared) + latest.stranded
        return ReportRequest(self.name, reporter, trouble, trouble_ms, prepared, int(latest.oldest_s * 1000), left)

    @property
    def reporter(self) -> str:
        """The id for regular reports, from which other resolvers identify the database."""
        return self._namesakes.reporter(self.pause.random_id)

    def compare_with_others(self) -> None:
        """Read the reports of the resource's other resolvers. It can run during a sweep."""
        try:
            reports = self._ledger.node_info().get("reports", ())
        except RaftcoordError:
            self.pause.extend(self._now())
            return
        was_on = self.pause.is_on  # without a connection, a restored database would look like a namesake
        self._namesakes.compare(each for each in reports if not was_on or each["branch"] != self.name)
        if (own := self.report(self.reporter)) is not None:
            self.pause.update(own._asdict(), reports, self._now())
        if self.pause.is_on != was_on:
            log.debug("%s: the resolver %s", self.label, "resumes" if was_on else "pauses")

    def close(self) -> None:
        """Close the connection. The next sweep opens another."""
        session, self._session, self._sweep = self._session, None, None
        if session is not None:
            session.close()

    def _connected(self) -> Sweep:
        if self._session is None:
            self._session = self._connect(self._url)
            self._sweep = None
            self._connected_at = self._now()
            self._tracker.retry_now(self._now())
        if self._sweep is None:
            cluster = self._ledger.node_info()["cluster"]
            if not cluster:
                raise Unavailable("the cluster has not been created yet; start a majority of its nodes")
            self._owner = Owner(cluster, self.name)
            self._claim_markers()
            self._sweep = Sweep(
                self.name,
                self._resources,
                self.where,
                self._session,
                self._ledger,
                cluster,
                self._tracker,
                self._bounds,
                safety_s=self._safety_s,
                now=self._now,
                jitter=self._chance,
                namesakes=self._namesakes,
                other_hosts=OtherHosts(self._url, self._session, self._bounds.hosts_ms / 1000, self._now),
            )
        elif self._now() >= self._identify_at:
            self._claim_markers()
        return self._sweep

    def _claim_markers(self) -> None:
        """Write the resource's name into the table of markers.

        A user without the right to do so leaves the table unnamed.
        """
        assert self._session is not None
        assert self._owner is not None
        self._identify_at = math.inf
        try:
            if claim(self._session, self._owner, self._elsewhere):
                log.info("%s (%s): the resource's name was added to the marker table", self.label, self.where)
            if self._is_running:  # single sweeps send no regular reports
                named_ms = self._session.run(self._session.dialect.named_ms(self._owner))
                self._namesakes.identify(named_ms)
                if named_ms is None:  # a service that starts with this resolver may be about to create the table
                    is_file = self._session.database.server is None  # its first joined request creates it, and waits
                    self._identify_at = self._now() + (0 if is_file else (self._now() - self._connected_at) / 4)
        except SqlError as error:
            self._warn("the resource's name cannot be added to the marker table", error)

    def _clean_up(self) -> None:
        """Every ``forget_ms``, forget branches that have ended and delete their markers."""
        now = self._now()
        if now < self._forget_at or self._sweep is None:
            return
        self._forget_at = now + self._bounds.forget_ms / 1000
        self._tracker.forget(now - 2 * self._bounds.forget_ms / 1000)
        self._claim_markers()
        try:
            finished = self._finished()
        except RaftcoordError:  # no majority answers, or the node runs an older release: delete nothing
            return
        try:
            if self._sweep.forget_markers(finished) == limits.MARKS_FORGOTTEN_MAX:
                self._forget_at = (
                    now  # there are more; the next sweep comes first, because prepared branches hold locks
                )
        except SqlError as error:
            self._warn("cannot delete old markers", error)

    def _finished(self) -> FinishedSpan:
        """The transactions that no node can be asked about any more.

        A horizon later than the shortest retention allows was moved by a wrong clock. An operator may lower it, and
        then the transactions before it can be decided again. So their markers stay.
        """
        since_ms, before_ms = self._ledger.ask(operations.FINISHED)
        wall_ms = min(self._ledger.node_info()["wall_ms"], self._wall_ms())
        return FinishedSpan(since_ms, min(before_ms, wall_ms - self._bounds.retention_ms_min))

    def _warn(self, what: str, error: SqlError) -> None:
        log.warning("%s: %s: %s", self.label, what, self.config.scrub(self._database.explained(error)))

    # -- state ----------------------------------------------------------------------------------------------------

    def _disconnect(self, kind: _Trouble, why: str) -> None:
        self.close()
        self._set_trouble(kind, why)

    def _set_trouble(self, kind: _Trouble, why: str) -> None:
        self.tally.reachable = False
        self.tally.failed(kind.name.lower())
        if not self.trouble:
            self._trouble_since = self._now()
        self.trouble = self.config.scrub(f"{kind.value}: {why}")
        if kind != self._trouble_kind:
            log.warning("%s (%s): %s; trying again", self.label, self.where, self.trouble)
        self._trouble_kind = kind

    def _swept(self, report: SweepReport) -> None:
        if self.trouble:
            log.info("%s (%s): reachable again", self.label, self.where)
        self.trouble, self._trouble_kind, self._latest = "", None, report
        tally = self.tally
        tally.reachable = True
        tally.outcomes[Verdict.COMMIT] += report.committed
        tally.outcomes[Verdict.ABORT] += report.rolled_back
        tally.retries += report.failures
        tally.left_alone = len(report.left)
        if report.damaged:
            tally.failed("damage")
        if text := report.text():
            log.info("%s: %s", self.label, text)
        for line in by_reason(left for left in report.left if left not in self._logged):
            log.warning("%s: left alone: %s", self.label, self.config.scrub(line))
        self._logged = dict.fromkeys([*report.left, *self._logged][: max(len(report.left), limits.ROWS_MAX)], True)

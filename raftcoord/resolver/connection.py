"""The resolver's connection to one resource.

An unreachable database is retried at least twice a second. Even after a bug, the resolver logs it and reconnects.
"""

import logging
import math
import traceback
from collections.abc import Callable
from typing import Final

from raftcoord import limits
from raftcoord._internal.backoff import backoff
from raftcoord.api import operations
from raftcoord.api.answers import FinishedSpan
from raftcoord.databases.error_descriptions import quote_error
from raftcoord.databases.owners import Owner, claim
from raftcoord.databases.protocols import ConnectionLost, LoginRefused, SqlError
from raftcoord.databases.session import DriverSession
from raftcoord.databases.stalled_commits import CommitsStalled, StalledCommits
from raftcoord.errors import ConfigError, RaftcoordError, Unavailable
from raftcoord.resolver.context import ResolverSettings, SweepContext
from raftcoord.resolver.failover import FailoverDetector
from raftcoord.resolver.namesakes import NameConflictDetector
from raftcoord.resolver.pausing import PauseController
from raftcoord.resolver.results import SweepReport
from raftcoord.resolver.rules import BranchTracker
from raftcoord.resolver.status import FailureKind, ResourceStatus
from raftcoord.resolver.sweep import Sweep

RESOLVER_BACKOFF_MS_MIN: Final = 100
RESOLVER_BACKOFF_MS_MAX: Final = 500
"""The range of the reconnect backoff (ms). It is short because prepared branches keep their locks during the wait."""

log: Final = logging.getLogger("raftcoord.resolver")


class ResourceConnection:
    """Connects to a resource's database, sweeps it, and disconnects after an error.

    Only one thread at a time may use it, except for ``find_joined_sweep``.
    """

    def __init__(
        self,
        settings: ResolverSettings,
        url: str,
        connect: Callable[[str], DriverSession],
        status: ResourceStatus,
        pause: PauseController,
        namesakes: NameConflictDetector,
    ) -> None:
        self._settings = settings
        self._url = url
        self._database = settings.config.database()
        self._connect = connect
        self._status = status
        self._pause = pause
        self._namesakes = namesakes
        self._sends_reports = False
        self._tracker = BranchTracker(settings.bounds)
        self._session: DriverSession | None = None
        self._stalled = StalledCommits(settings.bounds.listing_ms / 1000 / 2)  # half of its shortest time limit
        self._owner: Owner | None = None
        self._sweep: Sweep | None = None
        self._failures = 0
        self._forget_at = settings.now() + settings.bounds.forget_ms / 1000
        self._connected_at = 0.0
        self._identify_at = math.inf

    def enable_identification(self) -> None:
        """Read the database's identity and the user on later connects, because regular reports include them."""
        self._sends_reports = True

    def sweep(self, *, thorough: bool) -> SweepReport:
        """Connect if necessary, and sweep once. Call it through ``run_and_record_errors``."""
        report = self._ensure_connected().run(thorough=thorough)
        self._clean_up_if_due()
        return report

    def find_joined_sweep(self) -> Sweep | None:
        """Return the open connection's sweep, if a joined service uses the database."""
        sweep = self._sweep
        return sweep if sweep is not None and sweep.joined.has_seen_flag() else None

    def run_and_record_errors[T](self, work: Callable[[], T]) -> T | None:
        """Return the result of ``work``, or None if it fails. The status then has the reason."""
        try:
            return work()
        except LoginRefused as error:
            self._disconnect(FailureKind.LOGIN, quote_error(error))
        except CommitsStalled as error:
            self._disconnect(FailureKind.STANDBY, quote_error(error))
        except ConnectionLost as error:
            self._stalled.record_lost_connection()
            self._disconnect(FailureKind.UNREACHABLE, quote_error(error))
        except SqlError as error:
            self._disconnect(FailureKind.REFUSES, quote_error(error, self._database.format_error(error)))
        except ConfigError as error:
            self._disconnect(FailureKind.SETUP, quote_error(error))
        except RaftcoordError as error:
            self._status.record_failure(FailureKind.NODES, quote_error(error))
        except Exception:
            shown = self._settings.config.scrub(traceback.format_exc())
            log.error("%s: a bug in raftcoord or in the driver; reconnecting\n%s", self._settings.label, shown)
            self._disconnect(FailureKind.BUG, "see above")
        return None

    def back_off(self) -> float:
        """Count a failed sweep, and return the delay until the next one (s)."""
        backoff_ms = backoff(self._failures, RESOLVER_BACKOFF_MS_MIN, RESOLVER_BACKOFF_MS_MAX)
        self._failures += 1
        return backoff_ms / 1000 * (0.5 + self._settings.chance() / 2)

    def reset_backoff(self) -> None:
        self._failures = 0

    def forget_branches(self) -> None:
        """Discard the retry state, and close the connection whose sweep uses it."""
        self._tracker = BranchTracker(self._settings.bounds)
        self.close()

    def close(self) -> None:
        """Close the connection. The next sweep opens another."""
        session, self._session, self._sweep = self._session, None, None
        if session is not None:
            session.close()

    def _disconnect(self, kind: FailureKind, why: str) -> None:
        self.close()
        self._status.record_failure(kind, why)

    def _ensure_connected(self) -> Sweep:
        if self._session is None:
            self._session = self._stalled.admit(self._connect(self._url))
            self._sweep = None
            self._connected_at = self._settings.now()
            self._tracker.retry_now(self._settings.now())
            self._session.expire_when_idle(2 * self._settings.bounds.every_ms)
        if self._sweep is None:
            cluster = self._settings.ledger.admin.node_info()["cluster"]
            if not cluster:
                raise Unavailable("the cluster has not been created yet; start a majority of its nodes")
            self._owner = Owner(cluster, self._settings.name)
            if self._sends_reports and (login := self._session.run(self._session.dialect.read_finishing_login())):
                self._pause.set_login(login)
            self._ensure_owner_row()
            hosts_s = self._settings.bounds.hosts_ms / 1000
            context = SweepContext(
                **vars(self._settings),
                session=self._session,
                cluster=cluster,
                tracker=self._tracker,
                namesakes=self._namesakes,
                other_hosts=FailoverDetector(self._url, self._session, hosts_s, self._settings.now),
            )
            self._sweep = Sweep(context)
        elif self._settings.now() >= self._identify_at:
            self._ensure_owner_row()
        return self._sweep

    def _ensure_owner_row(self) -> None:
        """Add the resource's owner row to the marker table if it is missing, and identify the database by that row.

        SQL errors, such as a missing privilege, are only logged.
        """
        assert self._session is not None
        assert self._owner is not None
        self._identify_at = math.inf
        settings = self._settings
        try:
            if claim(self._session, self._owner, settings.elsewhere):
                log.info("%s (%s): the resource's name was added to the marker table", settings.label, settings.where)
            if self._sends_reports:  # single sweeps send no regular reports
                owner_created_ms = self._session.run(self._session.dialect.read_owner_created_ms(self._owner))
                self._namesakes.set_database_identity(owner_created_ms)
                if owner_created_ms is None:  # a service that is starting may be about to create the table
                    # In a file, the first joined request creates the table, and waits.
                    is_file = self._session.database.server is None
                    now = settings.now()
                    self._identify_at = now + (0 if is_file else (now - self._connected_at) / 4)
        except SqlError as error:
            self._warn("the resource's name cannot be added to the marker table", error)

    def _clean_up_if_due(self) -> None:
        """Every ``forget_ms``, prune the branch tracker, recheck the owner row and delete expired markers."""
        now = self._settings.now()
        if now < self._forget_at or self._sweep is None:
            return
        self._forget_at = now + self._settings.bounds.forget_ms / 1000
        self._tracker.forget(now - 2 * self._settings.bounds.forget_ms / 1000)
        self._ensure_owner_row()
        try:
            finished = self._fetch_finished_span()
        except RaftcoordError:  # no majority responds: delete nothing
            return
        try:
            if self._sweep.forget_markers(finished) == limits.MARKS_FORGOTTEN_MAX:
                self._forget_at = now  # more remain, but sweep first because prepared branches hold locks
        except SqlError as error:
            self._warn("cannot delete old markers", error)

    def _fetch_finished_span(self) -> FinishedSpan:
        """Return the time span of the transactions that the ledger has finished and forgotten.

        The span excludes transactions that are younger than the minimum retention period. The horizon passes such
        recent transactions only if a clock is wrong. An operator may then lower the horizon again, so the markers of
        these transactions must be kept.
        """
        since_ms, before_ms = self._settings.ledger.ask(operations.FINISHED)
        wall_ms = min(self._settings.ledger.admin.node_info()["wall_ms"], self._settings.wall_ms())
        return FinishedSpan(since_ms, min(before_ms, wall_ms - self._settings.bounds.retention_ms_min))

    def _warn(self, what: str, error: SqlError) -> None:
        why = self._settings.config.scrub(self._database.format_error(error))
        log.warning("%s: %s: %s", self._settings.label, what, why)

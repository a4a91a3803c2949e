"""Detects that the resolver is connected to an old primary that kept running after a standby was promoted.

The resolver moves only to a primary with a later timeline. That another host has a branch is not enough: an old primary
may have one that the failover has lost, and finishing it there would hide the damage.
"""

import contextlib
import threading
from collections.abc import Callable

from raftcoord.databases import logins
from raftcoord.databases.drivers import Connector
from raftcoord.databases.protocols import ConnectionLost, PrimaryTimeline, SqlError
from raftcoord.databases.session import DriverSession
from raftcoord.errors import RaftcoordError


class FailoverDetector:
    """Checks whether another host in ``url`` has replaced the primary that ``session`` is connected to.

    ``every_s`` is the interval between background checks, and ``now`` returns the time in seconds.
    """

    def __init__(self, url: str, session: DriverSession, every_s: float, now: Callable[[], float]) -> None:
        self._url = url
        self._host = session.host
        self._timeline = _read_timeline(session) if session.host.name else None
        self._every_s = every_s
        self._now = now
        self._next_at = now()
        self._probe_thread: threading.Thread | None = None
        self._successor = ""

    def check(self) -> None:
        """Probe the other hosts now. Raises ConnectionLost if one of them has replaced the session's host."""
        self._probe_hosts()
        self._raise_if_replaced()

    def check_in_background(self) -> None:
        """Probe the other hosts in the background if a check is due.

        The probe has its own thread, so a hung host cannot delay a sweep. Raises ConnectionLost if an earlier probe
        found that the session's host has been replaced.
        """
        self._raise_if_replaced()
        if (
            self._timeline is None
            or self._now() < self._next_at
            or (self._probe_thread and self._probe_thread.is_alive())
        ):
            return
        self._next_at = self._now() + self._every_s
        self._probe_thread = threading.Thread(target=self._probe_hosts, name="raftcoord other hosts", daemon=True)
        self._probe_thread.start()

    def _raise_if_replaced(self) -> None:
        if self._successor:
            self._host.record_failure()
            raise ConnectionLost(
                f"{self._host.name} still accepts writes, but {self._successor} was promoted after it; stop "
                "the old primary"
            )

    def _probe_hosts(self) -> None:
        if self._timeline is None:
            return
        try:
            url = logins.fetch(self._url)
        except RaftcoordError:  # the open session still works, and the next probe tries again
            return
        connector = Connector(url if isinstance(url, str) else self._url)
        for host in connector.hosts:
            if host.name == self._host.name:
                continue
            # An error means that the host is down or a standby.
            with contextlib.suppress(RaftcoordError), contextlib.closing(connector.open(host)) as session:
                timeline = _read_timeline(session)
                if timeline is not None and timeline.is_after(self._timeline):
                    self._successor = host.name
                    return
                host.record_failure()  # it may be an old primary, so a reconnect must not prefer it


def _read_timeline(session: DriverSession) -> PrimaryTimeline | None:
    try:
        return session.run(session.dialect.read_timeline())
    except SqlError:  # a standby, or a hosted service without these functions
        return None

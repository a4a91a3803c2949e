"""Tracks whether the settings of a participant's SQL server can lose commits. See databases/durability.py.

A setting can change without closing a connection. So the settings are read on each new connection, and before any work
that begins at least INTERVAL_S after the last check. An idle participant sends no query.
"""

import logging
import threading
from collections.abc import Callable
from typing import Final
from weakref import WeakSet

from raftcoord._internal.env import monotonic
from raftcoord.databases.durability import describe_risk
from raftcoord.databases.own_options import CHECK_DURABILITY
from raftcoord.databases.protocols import SqlError
from raftcoord.databases.server_checks import ServerChecks
from raftcoord.databases.session import DriverSession

_log: Final = logging.getLogger("raftcoord.participants")

INTERVAL_S = 1.0
"""The time for which the result of a check is used (s)."""

HOW_TO_ACCEPT: Final = f"set {CHECK_DURABILITY} = False in the participant's class"


class DurabilityCheck:
    """Checks the server of participant ``name`` while ``is_enabled()``. All of the participant's threads use it."""

    def __init__(self, name: str, is_enabled: Callable[[], bool]) -> None:
        self._name = name
        self._is_enabled = is_enabled
        self._checked: WeakSet[DriverSession] = WeakSet()
        self._checked_at = 0.0
        self._found = ""
        self._logged = ""
        self._log_lock = threading.Lock()

    @property
    def risk(self) -> str:
        """The lossy settings that the last check has found, with the remedy, or ""."""
        return self._found if self._found and self._is_enabled() else ""

    def is_due(self, session: DriverSession) -> bool:
        if monotonic() < self._checked_at + INTERVAL_S and session in self._checked:
            return False
        return session.has_socket and self._is_enabled() and isinstance(session.database.checks, ServerChecks)

    def run(self, session: DriverSession) -> None:
        """Read the settings outside a transaction. Raises ConnectionLost."""
        checks = session.database.checks
        assert isinstance(checks, ServerChecks)
        started_at = monotonic()
        try:
            settings = session.run(checks.check_durability())
        except SqlError:  # a shared server may hide its settings
            pass
        else:
            self._found = describe_risk(settings, HOW_TO_ACCEPT) if settings else ""
        self._checked.add(session)
        self._checked_at = started_at

    def log_change(self) -> None:
        """Log the risk when it appears, changes or ends."""
        if self.risk == self._logged:
            return
        with self._log_lock:
            risk = self.risk
            if risk == self._logged:
                return
            self._logged = risk
        if risk:
            _log.error("participant %s refuses new votes, because %s", self._name, risk)
        else:
            _log.info("the settings of the database of participant %s no longer prevent its votes", self._name)

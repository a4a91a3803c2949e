"""Lets a running transaction wait for a participant that restarts, instead of aborting.

The branches that have voted keep their reservations during the wait, so it lasts only while a caller can use the
outcome. A node that was frozen or isolated has lost its caller and its participants alike, while another node may
have continued the transaction. An abort from here would end that run too. A wait therefore outlasts its caller for as
long as running participants need to reconnect, and time without a leader does not count.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from raftcoord.node.participants.sessions import OnConnected, ParticipantSession, Sessions
from raftcoord.node.timers import TimerQueue

ABANDONED_S: Final = 2.0
"""How long a transaction keeps waiting after its caller has disconnected (s)."""

_CHECK_INTERVAL_S: Final = 0.25


class ParticipantWaits:
    """The waits of one transaction. None lasts beyond ``until``, which is on the clock of ``timers``.

    ``is_awaited`` returns whether a vote can still count.
    """

    def __init__(
        self,
        sessions: Sessions,
        timers: TimerQueue,
        until: float,
        is_awaited: Callable[[], bool],
        is_caller_gone: Callable[[], bool],
        has_leader: Callable[[], bool],
    ) -> None:
        self._sessions = sessions
        self._timers = timers
        self._until = until
        self._is_awaited = is_awaited
        self._is_caller_gone = is_caller_gone
        self._has_leader = has_leader
        self._abandoned_at = math.inf
        self._cancel_by_name: dict[str, Callable[[], None]] = {}

    def wait(
        self, name: str, callback: OnConnected, *, pause_s: float = 0.0, may_return: Callable[[], bool] = lambda: True
    ) -> None:
        """After ``pause_s``, call ``callback`` with a session of ``name``, or with None if the wait has failed.

        The wait also ends when ``may_return`` returns False. The callback runs after this method has returned.
        """
        at = min(self._timers.time() + pause_s, self._until)
        timer = self._timers.call_at(at, lambda: self._check(name, callback, may_return, self._sessions.pick(name)))
        self._cancel_by_name[name] = partial(self._timers.cancel, timer)

    def on_repeat(self) -> None:
        """Record that another caller waits for the transaction. It repeats its request at least once a second."""
        self._abandoned_at = math.inf

    def cancel(self) -> None:
        """End all waits without calling their callbacks."""
        for cancel in self._cancel_by_name.values():
            cancel()

    def _check(
        self, name: str, callback: OnConnected, may_return: Callable[[], bool], session: ParticipantSession | None
    ) -> None:
        now = self._timers.time()
        has_leader = self._has_leader()
        is_abandoned = has_leader and self._is_caller_gone()
        self._abandoned_at = min(self._abandoned_at, now) if is_abandoned else math.inf
        if now >= min(self._until, self._abandoned_at + ABANDONED_S) or not self._is_awaited():
            callback(None)
        elif not has_leader:
            self.wait(name, callback, pause_s=_CHECK_INTERVAL_S, may_return=may_return)
        elif session is not None or not may_return():
            callback(session)
        else:
            check = partial(self._check, name, callback, may_return)
            check_at = min(now + _CHECK_INTERVAL_S, self._until)
            self._cancel_by_name[name] = self._sessions.when_connected(name, check_at, check)

"""The time of the home database, which all programs and workers share however their own clocks are set."""

from __future__ import annotations

from raftcoord._internal.env import Env, wall_ms
from raftcoord.databases.session import DriverSession, execute

_steady_s = Env.real().steady_s


class DatabaseClock:
    """Keeps the offset between the database's clock and a steady one, so that reading the time does not block."""

    def __init__(self) -> None:
        self._offset_ms = wall_ms() - _steady_ms()

    def now_ms(self) -> int:
        """Unix time in ms."""
        return int(_steady_ms() + self._offset_ms)

    def measure(self, session: DriverSession) -> None:
        """Correct the offset by as little as the answer demands, so that a slow answer does not move the clock."""
        before_ms = _steady_ms()
        ((found,),) = execute(session, f"SELECT {session.database.statements.steps.now_ms}", reads=True).rows
        self._offset_ms = min(max(self._offset_ms, int(found) - _steady_ms()), int(found) + 1 - before_ms)


def _steady_ms() -> float:
    return _steady_s() * 1000

"""The home database's clock, which applications and workers use instead of their local clocks."""

from raftcoord._internal.env import Env, wall_ms
from raftcoord.databases.session import DriverSession, execute

_steady_s = Env.real().steady_s


class DatabaseClock:
    """Tracks the database clock's offset from a monotonic clock, so that reading the time needs no query."""

    def __init__(self) -> None:
        self._offset_ms = wall_ms() - _steady_ms()

    def now_ms(self) -> int:
        """Return the database's Unix time in milliseconds."""
        return int(_steady_ms() + self._offset_ms)

    def synchronize(self, session: DriverSession) -> None:
        """Query the database's time, and adjust the offset just enough to be consistent with it.

        A slow response therefore does not shift an offset that is already correct.
        """
        before_ms = _steady_ms()
        ((found,),) = execute(session, f"SELECT {session.database.statements.steps.now_ms}", reads=True).rows
        self._offset_ms = min(max(self._offset_ms, int(found) - _steady_ms()), int(found) + 1 - before_ms)


def _steady_ms() -> float:
    return _steady_s() * 1000

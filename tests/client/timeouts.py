"""Support for tests that wait for a timeout, but must get some work done before it expires."""

from collections.abc import Callable
from contextlib import suppress

from raftcoord import Aborted, Unavailable


def with_shortest_timeout[Result](scene: Callable[[float], Result]) -> Result:
    """Return ``scene(timeout)``. If it raises Aborted or Unavailable, repeat it with a longer timeout.

    An idle machine waits for half a second, and a busy one gets the time that it needs. Failed assertions propagate.
    """
    for timeout in (0.5, 2.0, 8.0):
        with suppress(Aborted, Unavailable):
            return scene(timeout)
    return scene(20.0)

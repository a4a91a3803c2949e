"""Tracks recent step durations, to avoid starting a step that cannot finish before the timeout."""

from typing import Final
from weakref import WeakKeyDictionary

from raftcoord._internal.env import monotonic

_SAMPLES_MAX: Final = 8
_SAMPLE_TTL_S: Final = 30.0
"""How long a measurement is kept (s). It must expire, because a skipped step produces no new measurements."""


class StepDurations:
    """Recent durations per step. Any thread can use it, but concurrent updates may drop a measurement."""

    def __init__(self) -> None:
        self._calls: WeakKeyDictionary[object, list[tuple[float, float]]] = WeakKeyDictionary()

    def record(self, step: object, seconds: float) -> None:
        self._calls[step] = [*self._calls.get(step, ()), (monotonic(), seconds)][-_SAMPLES_MAX:]

    def min_duration_s(self, step: object) -> float:
        """Return the shortest recent duration of ``step`` in seconds, or 0 if there is no recent measurement.

        The minimum is used because a step's duration depends on its arguments.
        """
        oldest = monotonic() - _SAMPLE_TTL_S
        return min([seconds for at, seconds in self._calls.get(step, ()) if at > oldest] or [0.0])

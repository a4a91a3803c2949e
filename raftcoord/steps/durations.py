"""How long the recent calls of each step took, so that a call that would end after the timeout is not started."""

from __future__ import annotations

from typing import Final

from raftcoord._internal.env import monotonic

_CALLS: Final = 8
_KEPT_S: Final = 30.0
"""A step that is not started is not measured, so the durations must expire (s)."""


class StepDurations:
    """For any thread. Concurrent calls can lose a measurement."""

    def __init__(self) -> None:
        self._calls: dict[object, list[tuple[float, float]]] = {}

    def record(self, step: object, seconds: float) -> None:
        self._calls[step] = [*self._calls.get(step, ()), (monotonic(), seconds)][-_CALLS:]

    def least_s(self, step: object) -> float:
        """The shortest duration, because it may depend on the arguments. It is 0 without a recent call."""
        oldest = monotonic() - _KEPT_S
        return min([seconds for at, seconds in self._calls.get(step, ()) if at > oldest] or [0.0])

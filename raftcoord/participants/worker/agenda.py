"""The timers of a worker, and the work that is due in its next pass. Times are seconds on the event loop's clock."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, Literal

type Work = Literal["batch", "history", "members", "sweep"]


def loop_time() -> float:
    return asyncio.get_running_loop().time()


class Agenda:
    """Lets any part request work that ``Worker.run`` then starts. ``wake`` begins a pass without such a request."""

    def __init__(self) -> None:
        self._woken = asyncio.Event()
        self.wake: Final = self._woken.set
        self._due: set[Work] = set()
        self._allows_sweeps = False
        self._timers: dict[str, tuple[asyncio.TimerHandle, float]] = {}
        """Each named timer's handle and deadline. uvloop's handles may not expose the deadline."""

    async def wait(self) -> None:
        await self._woken.wait()
        self._woken.clear()

    def allow_sweeps(self) -> None:
        """Stop ignoring requests for a sweep. The participant must join its cluster first."""
        self._allows_sweeps = True

    def request(self, work: Work) -> None:
        if work != "sweep" or self._allows_sweeps:
            self._due.add(work)
        self.wake()

    def request_at(self, work: Work, at: float) -> None:
        self.set_timer(work, at, partial(self.request, work))

    def is_due(self, work: Work) -> bool:
        return work in self._due

    def record_start(self, work: Work) -> None:
        self._due.discard(work)

    def has_timer(self, name: str) -> bool:
        return name in self._timers

    def set_timer(self, name: str, at: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` for the time ``at``, unless the timer ``name`` is already due by then."""
        if name in self._timers:
            pending, due = self._timers[name]
            if not pending.cancelled() and due <= at:
                return
            pending.cancel()

        def fire() -> None:
            del self._timers[name]
            action()

        self._timers[name] = asyncio.get_running_loop().call_at(at, fire), at

    def cancel_timers(self) -> None:
        for timer, _ in self._timers.values():
            timer.cancel()

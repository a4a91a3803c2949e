"""The timers of a worker, and the work that is due in its next pass. Times are seconds on the event loop's clock."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, Literal

type Work = Literal["batch", "history", "identity", "members", "nodes", "sweep"]


def loop_time() -> float:
    return asyncio.get_running_loop().time()


class Agenda:
    """Lets any part request work that ``Worker.run`` then starts. ``wake`` begins a pass without such a request."""

    def __init__(self) -> None:
        self._is_woken = False
        self._waiter: asyncio.Future[None] | None = None
        self._allows_sweeps = False
        self.due: Final[set[Work]] = set()
        """The requested work. The part that starts it removes it."""
        self.timers: Final[dict[str, tuple[asyncio.TimerHandle, float]]] = {}
        """Each named timer's handle and deadline. uvloop's handles may not expose the deadline."""

    async def wait(self) -> None:
        if not self._is_woken:
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter
        self._is_woken = False

    def wake(self) -> None:
        self._is_woken = True
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def allow_sweeps(self) -> None:
        """Stop ignoring requests for a sweep. The participant must join its cluster first."""
        self._allows_sweeps = True

    def request(self, work: Work) -> None:
        if work != "sweep" or self._allows_sweeps:
            self.due.add(work)
        self.wake()

    def request_at(self, work: Work, at: float) -> None:
        self.set_timer(work, at, partial(self.request, work))

    def set_timer(self, name: str, at: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` for the time ``at``, unless the timer ``name`` is already due by then."""
        if name in self.timers:
            pending, due = self.timers[name]
            if not pending.cancelled() and due <= at:
                return
            pending.cancel()

        def fire() -> None:
            del self.timers[name]
            action()

        self.timers[name] = asyncio.get_running_loop().call_at(at, fire), at

    def cancel_timers(self) -> None:
        for timer, _ in self.timers.values():
            timer.cancel()

"""Interrupts the application at a failure point, before any other SQL of raftcoord, or inside a provider call.

After a crash every point raises Crash, so no clean-up reaches a database or the provider.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from raftcoord._internal import failure_points
from raftcoord._internal.failure_points import Hook, Point
from raftcoord.client.txn.io import LoopIO, ThreadIO
from raftcoord.steps.home.pool import SessionPool


class Crash(BaseException):
    pass


class Process(Hook):
    def __init__(self) -> None:
        self.is_dead = False
        self.running: list[None] = []
        """One item for each statement or call in progress. Threads continue those after a cancellation."""
        self._points = 0
        self._planned: list[tuple[int | str, Callable[[], object]]] = []
        self._lock = threading.Lock()

    def plan(self, at: int | str, action: Callable[[], object]) -> None:
        """Run ``action`` after ``at`` more points have passed, or at the next point with that name.

        "call": before the provider's response arrives. The other names are failure points.
        """
        with self._lock:
            self._planned.append((at if isinstance(at, str) else self._points + at, action))

    def point(self, name: str = "") -> None:
        self.check()
        with self._lock:
            due = [each for each in self._planned if each[0] in (name, self._points)]
            self._planned = [each for each in self._planned if each not in due]
            self._points += 1
        for _, action in due:
            action()
        self.check()

    async def on_transaction_point(self, point: Point, coordinator: Any) -> None:
        try:
            self.on_job_point(point)
        except Crash:
            branch = point.kind in ("prepare", "commit") and coordinator.enlistments.find(point.name)
            if branch and not branch.ended and isinstance(coordinator.io, ThreadIO):
                branch.session.close()
            raise

    def on_job_point(self, point: Point) -> None:
        # The other points are next to a statement or provider call, which is counted already.
        is_counted = point.when == "before" and point.kind in ("prepare", "commit")
        if is_counted or any(at == str(point) for at, _ in self._planned):
            self.point(str(point))

    def check(self) -> None:
        if self.is_dead:
            raise Crash

    def restart(self) -> None:
        self.is_dead, self._planned = False, []

    @contextmanager
    def working(self) -> Iterator[None]:
        self.running.append(None)
        try:
            self.point()
            yield
        finally:
            self.running.pop()

    @contextmanager
    def installed(self) -> Iterator[None]:
        def in_branch(original: Any) -> Any:
            async def run(io: Any, session: Any, steps: Any) -> Any:
                try:
                    has_point = steps.__name__.startswith(("prepare", "commit_"))
                    self.check() if has_point else self.point()
                except Crash:
                    if isinstance(io, ThreadIO):  # aiosqlite hangs if two tasks close it, so entries.py does that
                        session.close()
                    raise
                return await original(io, session, steps)

            return run

        with ExitStack() as stack:
            stack.enter_context(failure_points.install_hook(self))
            stack.enter_context(mock.patch.object(SessionPool, "run", self.working()(SessionPool.run)))
            for owner, name in ((ThreadIO, "run"), (ThreadIO, "start"), (LoopIO, "run")):
                stack.enter_context(mock.patch.object(owner, name, in_branch(getattr(owner, name))))
            yield


process = Process()

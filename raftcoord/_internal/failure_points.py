"""The points at which tests interrupt a program or worker.

Each caller first checks ``hook``, which is None outside of tests. So a point costs one attribute lookup.
"""

from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple

from raftcoord.errors import LocalProtocolError

When = Literal["before", "after", "after failed"]
Kind = Literal["step", "call", "http", "prepare", "decision", "commit", "lookup", "undo", "task", "provider"]


class Point(NamedTuple):
    """A point at which a test can inject a failure.

    ``name`` identifies the function, participant or resource. ``key`` is the function's idempotency key.
    """

    when: When
    kind: Kind
    name: str = ""
    key: str = ""

    def __str__(self) -> str:
        return f"{self.when} {self.kind} {self.name}".rstrip()


class Hook:
    """Callbacks that inject failures by raising or blocking.

    Each ``coordinator`` argument is a ClientCoordinator or a weak proxy of one.
    """

    is_repeatable = False
    """Whether every run must reach the same failure points.

    If true, branches are handled one at a time, the check for read-only branches always runs, and workers are paused.
    """

    def on_begin(self, coordinator: Any) -> None:
        """Called for each new transaction."""

    async def on_transaction_point(self, point: Point, coordinator: Any) -> None:
        """Handle a failure point inside a transaction.

        This coroutine may suspend only if the coordinator uses asynchronous I/O.
        """

    async def await_call(self, call: Coroutine[Any, Any, Any]) -> Any:
        """Await a call that may reach failure points in another thread."""
        return await call

    def on_job_point(self, point: Point) -> None:
        """Handle a failure point in an undo or task. This is called in the thread that runs the job."""

    def should_time_out(self, point: Point) -> bool:
        """Return whether a fake provider's call must time out at this point. This method does not block."""
        return False


hook: Hook | None = None


@contextmanager
def install_hook(new: Hook) -> Iterator[None]:
    """Install ``new`` as the global hook for the duration of the block. Raises LocalProtocolError if one is set.

    The hook is not thread-local, because a test client may run the application in any thread.
    """
    global hook
    if hook is not None:
        raise LocalProtocolError("another crash test is running in this process; run them one at a time")
    hook = new
    try:
        yield
    finally:
        hook = None

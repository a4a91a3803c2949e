"""Other times for the workers of a test, including those that ``serve`` and the test cluster create."""

from dataclasses import replace

import pytest

from raftcoord.participants.worker import Worker


def set_worker_bounds(monkeypatch: pytest.MonkeyPatch, **changes: float) -> None:
    """Change fields of WorkerBounds for the workers that are created afterwards."""
    monkeypatch.setattr(Worker, "_bounds", replace(Worker._bounds, **changes))

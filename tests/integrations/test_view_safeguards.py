"""The safeguards around a view keep its data correct, and report only real losses."""

from typing import Any

import pytest

from tests.integrations.view_programs import run_all
from tests.support.new_process import NewProcess

ONCE = [201, "credit", "report"]
EXPECTED = {
    **{f"{name} {story}": ONCE for name in ("django", "flask", "fastapi") for story in ("succeeds", "fails")},
    "django succeeds late": ONCE,
    "flask succeeds late": ONCE,
    "fastapi succeeds late": [409, "credit", "report"],
    "django fails late": ONCE,
    "fastapi fails late": [409],
    **{name: [] for name in ("task commit", "task rollback", "task autocommit")},
    "login writes": ["WARNING"],
    "flask fails late": [503],
    "closes connections": False,
    "task dropped": ["WARNING"],
    "task dropped when adopted": ["WARNING"],
    "task with UUID": [],
    "login reads": [],
    "accepts URL object": True,
    "listens early": True,
}


@pytest.fixture(autouse=True)
def without_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_URL", "none")


@pytest.mark.slow("it starts three frameworks")
def test_views_keep_data_correct_and_log_only_losses(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(run_all, postgresql, postgresql) == EXPECTED

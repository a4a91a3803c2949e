"""The safeguards around a view keep its data correct, and report only real losses."""

from __future__ import annotations

from typing import Any

import pytest

from tests.releases.commits import RELEASE_0_6
from tests.releases.from_0_7.view_programs import lock_carts, run_all
from tests.releases.pairs import Pair

ONCE = [201, "credit", "report"]
REFRESHED = {"all/cart": 50951, "cart/cart": 50951, "unfiltered/cart": 50951}
FILTERED = ["cart/joined", "joined/cart", "criteria/cart"]
SAME = {
    **REFRESHED,
    **{f"{name} {story}": ONCE for name in ("django", "flask", "fastapi") for story in ("succeeds", "fails")},
    "django succeeds late": ONCE,
    "flask succeeds late": ONCE,
    "fastapi succeeds late": [409, "credit", "report"],
    "django fails late": [503],
    "fastapi fails late": [409],
    **{name: [] for name in ("402 after undo", "task commit", "task rollback", "task autocommit")},
    "login writes": ["WARNING"],
}
CHANGED: dict[str, tuple[Any, Any]] = {
    **dict.fromkeys(FILTERED, (50951, 950)),
    "flask fails late": ([201, "report"], [503]),
    "closes connections": (True, False),
    "302 after undo": ([], ["ERROR", "ERROR"]),
    "task dropped": ([], ["WARNING"]),
    "task dropped when adopted": ([], ["WARNING"]),
    "task with UUID": (["WARNING"], []),
    "login reads": (["WARNING"], []),
    "accepts URL object": (False, True),
    "listens early": (False, True),
}


@pytest.fixture(autouse=True)
def without_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_URL", "none")


@pytest.mark.slow("it starts three frameworks")
@pytest.mark.parametrize("is_earlier", [False, True])
def test_only_wrong_results_change(pair: Pair, postgresql: Any, is_earlier: bool) -> None:
    expected = SAME | {name: before if is_earlier else now for name, (before, now) in CHANGED.items()}
    assert pair.run(run_all, postgresql, postgresql, [*REFRESHED, *FILTERED], is_earlier=is_earlier) == expected


@pytest.mark.nightly
def test_lock_refreshes_what_the_login_has_read(pair: Pair) -> None:
    pair.same(lock_carts, *REFRESHED, result=REFRESHED, as_in=RELEASE_0_6)

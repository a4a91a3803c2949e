"""A lock that a joined service keeps excludes other transactions, but not its own."""

from __future__ import annotations

from typing import Any

import pytest

from tests.releases.pairs import Pair
from tests.services.locking_shop import AS_IN_0_6, IMPOSSIBLE, REPAIRED, UNCHANGED, place_orders

pytestmark = pytest.mark.slow("each program runs on several releases")


def test_transaction_acquires_its_kept_lock_again(pair: Pair, postgresql: Any) -> None:
    """The nearest correct shapes run in the same program, and commit on all three releases."""
    now = dict.fromkeys([*REPAIRED, *UNCHANGED], "committed")
    pair.changed(place_orders, postgresql, postgresql, list(now), before=now | REPAIRED, now=now, as_in="c087821b")


def test_impossible_shapes_name_their_remedy_and_repeated_fence_commits(pair: Pair, postgresql: Any) -> None:
    before = dict.fromkeys(AS_IN_0_6, "committed") | IMPOSSIBLE
    now = before | {"around_both": "NotLocked, inside the function", "opposite_order": "Deadlock, client.locks"}
    pair.changed(place_orders, postgresql, postgresql, list(before), before=before, now=now)

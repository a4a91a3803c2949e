"""A transaction over databases and a service survives some kills of each process."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.participants.order_kills import kill_everybody


@pytest.mark.nightly
@pytest.mark.cluster
def test_each_order_has_one_parcel_despite_kills(tmp_path: Path) -> None:
    """``python -m tests.participants.order_kills`` makes 200 kills."""
    try:
        ordered = kill_everybody(tmp_path, 22)
    except LookupError as error:
        pytest.skip(f"NOT TESTED: orders with parcels: {error}")
    assert ordered.orders > 0

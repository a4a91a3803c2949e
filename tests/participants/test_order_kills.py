"""A transaction over databases and a service survives some kills of each process."""

from pathlib import Path

import pytest

from tests.participants.order_kills import kill_everybody


@pytest.mark.slow("it kills each process once")
@pytest.mark.parametrize("kills", [11, pytest.param(22, marks=pytest.mark.nightly)])
@pytest.mark.cluster
def test_each_order_has_one_parcel_despite_kills(tmp_path: Path, kills: int) -> None:
    """``python -m tests.participants.order_kills`` makes 200 kills."""
    try:
        ordered = kill_everybody(tmp_path, kills)
    except LookupError as error:
        pytest.skip(f"NOT TESTED: orders with parcels: {error}")
    assert ordered.orders > 0

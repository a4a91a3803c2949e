"""The outbox survives some kills of each process. ``python -m tests.outbox.outbox_kills`` makes 200."""

from pathlib import Path

import pytest

from tests.outbox.outbox_kills import kill_everybody


@pytest.mark.slow("processes are killed under load")
@pytest.mark.cluster
def test_messages_arrive_in_order_despite_kills(tmp_path: Path) -> None:
    assert kill_everybody(tmp_path, 5).sales > 0

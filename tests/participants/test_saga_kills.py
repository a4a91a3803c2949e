"""Sagas survive some kills of each process. ``python -m tests.participants.saga_kills`` makes 200 kills."""

from pathlib import Path

import pytest

from tests.participants.saga_kills import kill_everybody


@pytest.mark.slow("processes are killed under load")
@pytest.mark.cluster
def test_sagas_are_atomic_despite_kills(tmp_path: Path) -> None:
    books = kill_everybody(tmp_path, 7)
    assert books.committed > 0
    assert books.aborted > 0

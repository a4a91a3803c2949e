"""The pairs of programs for the changes after release 0.9.0."""

from pathlib import Path

import pytest

from tests.releases.pairs import Pair


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    return Pair("d79149e5", tmp_path)

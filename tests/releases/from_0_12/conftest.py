"""The pairs of programs for the changes after release 0.12.0."""

from pathlib import Path

import pytest

from tests.releases.commits import RELEASE_0_12
from tests.releases.pairs import Pair


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    return Pair(RELEASE_0_12, tmp_path)

"""A subchart cannot see its parent's values, so it does not judge the parent's names."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deploy.files import CHART
from tests.deploy.rendering import create_parent, render_chart
from tests.releases.commits import RELEASE_0_7
from tests.releases.sources import unpack


def test_parent_can_choose_its_own_names(tmp_path: Path) -> None:
    released = unpack(RELEASE_0_7, tmp_path, "docs") / "docs" / "deploy" / "chart"
    before, now = (create_parent(each, tmp_path) for each in (released, CHART))
    with pytest.raises(AssertionError, match="also names its objects"):
        render_chart("shop", before, "--set=fullnameOverride=web")
    assert "StatefulSet/shop" in render_chart("shop", now, "--set=fullnameOverride=web")
    for parent in (before, now):
        assert "StatefulSet/shop-raftcoord" in render_chart("shop", parent, "--set=raftcoord.nameOverride=raftcoord")

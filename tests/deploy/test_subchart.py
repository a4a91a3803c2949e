"""A subchart cannot see its parent's values, so it does not judge the parent's names."""

from pathlib import Path

from tests.deploy.files import CHART
from tests.deploy.rendering import create_parent, render_chart


def test_parent_can_choose_its_own_names(tmp_path: Path) -> None:
    parent = create_parent(CHART, tmp_path)
    assert "StatefulSet/shop" in render_chart("shop", parent, "--set=fullnameOverride=web")
    assert "StatefulSet/shop-raftcoord" in render_chart("shop", parent, "--set=raftcoord.nameOverride=raftcoord")

"""The tested ranges are those of the extras, and other versions are reported."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from raftcoord._internal import versions
from raftcoord.admin.doctor.runner import run_checks
from raftcoord.processes.local_cluster import write_local_config
from tests.support.paths import ROOT


@pytest.mark.parametrize("name", ["Django", "fastapi", "SQLAlchemy"])
def test_extras_match_tested_version_ranges(name: str) -> None:
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    assert extras[name.lower()][0].endswith(">={},<{}".format(*versions.TESTED[name]))


def test_installed_versions_are_in_range() -> None:
    """If only this test fails with the newest versions, widen the range."""
    assert not versions.find_untested()


@pytest.mark.parametrize(("version", "count"), [("4.1.13", 1), ("4.2", 0), ("5.10.1", 0), ("6.2a1", 1), ("10.0", 1)])
def test_doctor_reports_untested_version(
    version: str, count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (installed := tmp_path / f"Django-{version}.dist-info").mkdir()
    (installed / "METADATA").write_text(f"Name: Django\nVersion: {version}\n")
    monkeypatch.syspath_prepend(tmp_path)
    assert sum(f"Django {version} is" in row.what for row in run_checks(write_local_config(tmp_path, 1)).rows) == count

"""The indexes for contributors are complete, and the version has one source."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

from tests.support.paths import ROOT


def test_indexes_name_every_script_and_test_folder() -> None:
    scripts = [path for path in (ROOT / "scripts").iterdir() if path.is_file() and os.access(path, os.X_OK)]
    folders = [path.parent for path in (ROOT / "tests").glob("*/__init__.py")]
    assert scripts
    assert [each for each in scripts + folders if f"`{each.name}`" not in each.with_name("README.md").read_text()] == []


def test_new_version_reaches_every_copy(tmp_path: Path) -> None:
    def copy(version: str) -> list[str]:
        (tmp_path / "pyproject.toml").write_text(f'[project]\nversion = "{version}"')
        return subprocess.check_output([sys.executable, ROOT / "scripts/copy_version.py", tmp_path], text=True).split()

    docs = shutil.copytree(ROOT / "docs", tmp_path / "docs", ignore=shutil.ignore_patterns("__pycache__"))
    current = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    assert copy(current) == []
    assert "docs/deploy/chart/Chart.yaml" in copy("12.34.5")
    assert "/opt/raftcoord-12.34/bin" in (docs / "operations/grow.md").read_text()
    files = [docs / "operations/containers.md", *filter(Path.is_file, (docs / "deploy").rglob("*"))]
    assert [path for path in files if re.search(f"[:=] ?{re.escape(current)}", path.read_text())] == []

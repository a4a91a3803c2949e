"""The source code of earlier releases."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def unpack(revision: str, directory: Path, *more: str) -> Path:
    """Put that commit's package and ``more`` folders into ``directory``. Skips the test if the commit is missing."""
    command = ["git", "-C", str(ROOT), "archive", revision, "raftcoord", *more]
    try:
        packed = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"NOT TESTED: the release before is commit {revision}, which is not here: git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", str(directory)], input=packed, check=True)
    return directory

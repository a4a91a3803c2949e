"""The source code of a released commit."""

import fcntl
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[3]
MISSING_COMMITS = (
    "NOT TESTED: the upgrade tests did not run, because the released commits are missing. "
    "Use a git clone instead of an archive. In a shallow clone, run: git fetch --unshallow"
)
SHARED: list[Path] = []
"""The directory that all workers of this run share, once conftest.py has set it."""


def unpack(revision: str, directory: Path, *more: str) -> Path:
    """Link that commit's package and ``more`` folders into ``directory``. Skips the test if the commit is missing.

    All tests share the files, so that Python compiles each release once.
    """
    place = SHARED[0] / revision
    with place.with_suffix(".unpacking").open("w") as unpacking:
        fcntl.flock(unpacking, fcntl.LOCK_EX)
        for name in ("raftcoord", *more):
            if not (place / name).exists():
                _extract(revision, name, place)
            (directory / name).symlink_to(place / name)
    return directory


def python_of(source: Path, *arguments: object, cwd: Path) -> dict[str, Any]:
    """Return the options with which ``subprocess`` runs Python on the release in ``source``."""
    path = os.pathsep.join([str(source), str(source / "cli"), str(ROOT)] if source != ROOT else [str(ROOT)])
    command = [sys.executable, "-P", *map(str, arguments)]
    return {"args": command, "cwd": cwd, "env": os.environ | {"PYTHONPATH": path}, "text": True}


def _extract(revision: str, name: str, place: Path) -> None:
    try:
        packed = subprocess.run(["git", "-C", ROOT, "archive", revision, name], capture_output=True, check=True).stdout
    except OSError, subprocess.CalledProcessError:
        pytest.skip(MISSING_COMMITS)
    place.mkdir(exist_ok=True)
    subprocess.run(["tar", "-x", "-C", place], input=packed, check=True)

"""Finds and unpacks the archives, and runs a node on their data."""

import json
import subprocess
import tarfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster

FOLDER: Final = Path(__file__).parent
DATABASES: Final = ("sqlite", "postgresql", "mariadb")
FRAMEWORKS: Final = ("django", "fastapi")

_NIGHTLY: Final = ("ec4f9613", "d79149e5", "df373126", "1e9a7d05", "e283da60", "e6404e73")
"""The default tests that start a node omit these commits, because a later one has the same formats."""


def list_commits(archive: str) -> list[str]:
    """Return the commits that have an archive of this kind: "data" or "work"."""
    names = (path.name for path in FOLDER.glob(f"{archive}-of-*.tar.gz"))
    return sorted(name.removeprefix(f"{archive}-of-").removesuffix(".tar.gz") for name in names)


def unpack(archive: str, commit: str, directory: Path) -> None:
    subprocess.run(["tar", "-xzf", FOLDER / f"{archive}-of-{commit}.tar.gz", "-C", directory], check=True)


@cache
def read_expected(commit: str) -> dict[str, Any]:
    """Return what the recorded programs of a commit printed. A part is missing if the commit lacks the feature."""
    with tarfile.open(FOLDER / f"work-of-{commit}.tar.gz") as archive:
        return json.load(archive.extractfile("expected.json"))


def list_cases(part: str) -> list[Any]:
    """Return the commits whose work has this part, as parameters of a test that starts a node."""
    return [
        pytest.param(commit, marks=pytest.mark.nightly if commit in _NIGHTLY else ())
        for commit in list_commits("work")
        if part in read_expected(commit)
    ]


def add_resources(directory: Path, urls: Mapping[str, str]) -> Config:
    """Return a copy of the cluster.yaml in ``directory`` that has these resources."""
    resources = [{"name": name, "url": url} for name, url in urls.items()]
    path = directory / "resources.yaml"
    path.write_text(f"{(directory / 'cluster.yaml').read_text()}resources: {json.dumps(resources)}\n")
    return Config.load(path)


@contextmanager
def running_node(config: Config) -> Iterator[None]:
    cluster = LocalCluster(config, throwaway=True)
    try:
        cluster.start_all()
        yield
    finally:
        cluster.kill("n1")

"""``raftcoord init`` creates a usable cluster.yaml, and never replaces a file by accident."""

import json
import re
from pathlib import Path

import pytest

from raftcoord.config import Address, Config
from raftcoord_cli.cluster.cluster_file import render_config
from tests.support.paths import ROOT
from tests.support.shell import raftcoord


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_repository_cluster_yaml_matches_template() -> None:
    """Change the template in cli/raftcoord_cli/cluster/cluster_file.py, and write cluster.yaml from it."""
    ports = [(Address("127.0.0.1", 7400 + n), Address("127.0.0.1", 7500 + n)) for n in (1, 2, 3)]
    assert (ROOT / "cluster.yaml").read_text(encoding="utf-8") == render_config("demo", ports)


@pytest.mark.parametrize("name", ["2027", "2027-01-09", "no", "null", "0x1f"])
def test_directory_name_stays_text(tmp_path: Path, name: str) -> None:
    (path := tmp_path / name / "cluster.yaml").parent.mkdir()
    assert raftcoord("init", "-c", str(path)).code == 0
    assert Config.load(path).cluster == name


@pytest.mark.parametrize("nodes", [1, 3, 5, 7])
def test_init_writes_valid_config_for_each_size(tmp_path: Path, nodes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    directory = tmp_path / "shop"
    directory.mkdir()
    monkeypatch.chdir(directory)
    done = raftcoord("init", "--nodes", str(nodes), "-o", "json")
    assert done.code == 0, done.stderr
    config = Config.load(directory / "cluster.yaml")
    assert [node.name for node in config.nodes] == [f"n{n}" for n in range(1, nodes + 1)]
    assert config.cluster == "shop"
    told = json.loads(done.stdout)
    assert told["nodes"] == [{"name": n.name, "peer": str(n.peer), "client": str(n.client)} for n in config.nodes]


@pytest.mark.nightly
@pytest.mark.cluster
def test_commands_suggested_by_init_work() -> None:
    assert "raftcoord init" in raftcoord("up", "-d").stderr  # the error for the missing file names it
    done = raftcoord("init")
    assert done.stdout.splitlines()[-1] == "next: raftcoord up -d; raftcoord status"
    try:
        assert raftcoord("up", "-d").code == 0
        assert raftcoord("status").code == 0
    finally:
        assert raftcoord("down").code == 0


@pytest.mark.cluster
def test_commands_suggested_by_help_work_in_empty_directory() -> None:
    [line] = re.findall(r"^ *Then: +(.*)", raftcoord("--help").stdout, re.M)
    try:
        for command in line.split("; "):
            done = raftcoord(*command.removeprefix("raftcoord ").split())
            assert done.code == 0, f"{command}: {done.stderr}"
    finally:
        raftcoord("down")


def test_overwriting_existing_file_requires_force(tmp_path: Path) -> None:
    path = tmp_path / "cluster.yaml"
    path.write_text("mine")
    refused = raftcoord("init")
    assert refused.code == 2
    assert "error: cluster.yaml exists and was not changed; use --force to replace it" in refused.stderr
    assert path.read_text() == "mine"
    assert raftcoord("init", "--force").code == 0
    assert Config.load(path).nodes
    assert [file.name for file in tmp_path.iterdir()] == ["cluster.yaml"]


def test_invalid_arguments_create_no_file(tmp_path: Path) -> None:
    assert "absent/cluster.yaml cannot be written" in raftcoord("init", "-c", "absent/cluster.yaml").stderr
    assert "is not a name" in raftcoord("init", "--name", "Not A Name").stderr
    assert raftcoord("init", "--nodes", "4").code == 2
    assert list(tmp_path.iterdir()) == []


def test_suggested_commands_include_config_path(tmp_path: Path) -> None:
    """Without -c, ``raftcoord down`` could stop the cluster in the current directory."""
    file = tmp_path / "other.yaml"
    made = raftcoord("init", "-c", str(file))
    assert made.stdout.splitlines()[-1] == f"next: raftcoord up -d -c {file}; raftcoord status -c {file}"
    looked = raftcoord("status", "-c", str(file))
    assert f"add -c {file} when you run the suggested commands" in looked.stderr

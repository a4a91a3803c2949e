"""The README's blocks run in order, in one shell, and print what the README shows."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.pages import README
from tests.support.paths import program_environment

RAFTCOORD = Path(sys.executable).with_name("raftcoord")
BLOCKS = re.findall(r"^```(\w*)\n(.*?)^```$", README.read_text(encoding="utf-8"), re.M | re.S)
WAIT_UNTIL_READY = """for _ in $(seq 1200); do [ "$(grep -c ' ready$' out)" = 2 ] && break; sleep 0.05; done\n"""


def list_blocks(language: str, first: str = "") -> list[str]:
    return [code for each, code in BLOCKS if each == language and code.startswith(first)]


def mask_numbers(text: str) -> str:
    return re.sub(r"\d+", "0", text)


def run_in_bash(script: str, directory: Path) -> str:
    environment = program_environment() | {"PATH": f"{RAFTCOORD.parent}:{os.environ['PATH']}", "no_proxy": "*"}
    command = ["bash", "-c", f"set -e -o pipefail; exec > out 2>&1\n{script}wait\n"]
    with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as shell:
        try:
            code = shell.wait(240)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            LocalCluster(Config.load(directory / "cluster.yaml")).stop_all()
    printed = (directory / "out").read_text()
    assert code == 0, printed
    return printed


@pytest.mark.slow("it starts a cluster, two participants and a drill")
@pytest.mark.cluster
@pytest.mark.real_start
@pytest.mark.skipif(not RAFTCOORD.exists(), reason="the command raftcoord is not installed beside this Python")
@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.nightly)])
def test_blocks_run_in_order(tmp_path: Path, nodes: int) -> None:
    check_walk(tmp_path, nodes)


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.real_start
def test_demo_and_blocks_run_on_sqlite_3_34(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """RHEL 9 has this version. scripts/nightly installs it from conda-forge."""
    old = Path(sys.prefix, "sqlite-3.34/lib/libsqlite3.so.0")
    own = old.exists() and re.search(r"/\S*/libsqlite3\.so\S*", Path("/proc/self/maps").read_text())
    if not own:
        pytest.skip("NOT TESTED: SQLite 3.34: it is not installed, or this Python has its SQLite built in")
    # The second library supplies sqlite3_serialize, which Python links to and raftcoord does not call.
    monkeypatch.setenv("LD_PRELOAD", f"{old} {own[0]}")
    version = subprocess.check_output([sys.executable, "-c", "import sqlite3; print(sqlite3.sqlite_version)"])
    assert version.startswith(b"3.34.")
    assert b"HELD" in subprocess.check_output([RAFTCOORD, "demo"], cwd=tmp_path, timeout=240)
    check_walk(tmp_path, 3)


def check_walk(tmp_path: Path, nodes: int) -> None:
    script = "".join(code for code in list_blocks("sh") if "scripts/" not in code)  # that block runs these tests
    script = script.replace("--nodes 3", f"--nodes {nodes}").replace("&\n", f"&\n{WAIT_UNTIL_READY}")
    for number, code in enumerate(list_blocks("python")):
        if name := re.match(r"# (\w+\.py)\n", code):
            (tmp_path / name[1]).write_text(code)
        else:  # a submit that no command runs. It comes last, because it changes the balances
            (tmp_path / f"submit_{number}.py").write_text(f"{code}assert outcome.committed\n")
            script, count = re.subn(r"(?m)^(?=.*raftcoord down)", f"python submit_{number}.py\n", script, count=1)
            assert count, "the README does not stop its cluster"
    printed = run_in_bash(script, tmp_path)

    shown = re.findall(r"^(?:python|raftcoord lab) .*?  # (.*)$", script, re.M)
    assert shown
    assert re.search(".*".join(map(re.escape, shown)), printed, re.S), printed
    assert "no resolver" not in printed
    if "/v1/status" in script:
        assert '"state":"COMMITTED"' in printed
    for table in list_blocks("", "node "):
        assert table.split()[:5] in [line.split() for line in printed.splitlines()]
        states = re.findall(r"^n\d +\w+ +(COMMITTED|unknown) ", printed, re.M)
        assert sorted(states) == ["COMMITTED"] * (nodes - 2) + ["unknown"] * 2, printed
    for verdict in list_blocks("", "HELD"):
        assert mask_numbers(verdict.replace(";\n", "; ")) in mask_numbers(printed)  # the README wraps the line
    for excerpt in list_blocks("yaml"):
        assert mask_numbers(excerpt) in mask_numbers((tmp_path / "cluster.yaml").read_text())

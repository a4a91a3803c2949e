"""The blocks of the README and of "A first cluster" run in order, in one shell, and print what the pages show."""

import os
import re
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path

import pytest

from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster
from tests.support.pages import README, source
from tests.support.paths import ROOT, program_environment

RAFTCOORD = Path(sys.executable).with_name("raftcoord")
FIRST_CLUSTER = ROOT / "docs" / "guides" / "first-cluster.md"
WAIT_UNTIL_READY = """for _ in $(seq 1200); do [ "$(grep -c ' ready$' "$out")" = 2 ] && break; sleep 0.05; done\n"""


def list_blocks(page: Path, language: str) -> list[str]:
    blocks = re.findall(r"^```(\w*)\n(.*?)^```$", page.read_text(encoding="utf-8"), re.M | re.S)
    return [code for each, code in blocks if each == language]


def run_in_bash(script: str, directory: Path, cluster: Path) -> str:
    """Run a script in ``directory``, and return its output. Stop the nodes that it leaves in ``cluster``."""
    directory.mkdir(exist_ok=True)
    script = script.replace("&\n", f"&\n{WAIT_UNTIL_READY}")
    environment = program_environment() | {"PATH": f"{RAFTCOORD.parent}:{os.environ['PATH']}", "no_proxy": "*"}
    command = ["bash", "-c", f'set -e -o pipefail; out=$PWD/out; exec > "$out" 2>&1\n{script}wait\n']
    with subprocess.Popen(command, cwd=directory, env=environment, start_new_session=True) as shell:
        try:
            code = shell.wait(240)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGKILL)
            LocalCluster(Config.load(cluster / "cluster.yaml")).stop_all()
    printed = (directory / "out").read_text()
    assert code == 0, printed
    return printed


@pytest.mark.slow("it starts a cluster, two participants and a drill")
@pytest.mark.cluster
@pytest.mark.real_start
@pytest.mark.skipif(not RAFTCOORD.exists(), reason="the command raftcoord is not installed beside this Python")
def test_blocks_run_in_order(tmp_path: Path) -> None:
    check_readme(tmp_path)


@pytest.mark.slow("it starts a cluster and two participants")
@pytest.mark.cluster
@pytest.mark.real_start
@pytest.mark.skipif(not RAFTCOORD.exists(), reason="the command raftcoord is not installed beside this Python")
@pytest.mark.parametrize("nodes", [3, pytest.param(5, marks=pytest.mark.nightly)])
def test_first_cluster_pays_once_and_keeps_the_outcome(tmp_path: Path, nodes: int) -> None:
    (tmp_path / "account.py").write_text(source("account.py"))
    script = "".join(list_blocks(FIRST_CLUSTER, "sh")).replace("--nodes 3", f"--nodes {nodes}")
    printed = run_in_bash(f'{script}echo "first id: $txid"\n', tmp_path, tmp_path)

    [txid] = re.findall(r"^first id: (\w+)$", printed, re.M)
    assert f"COMMITTED {txid}" in printed
    with closing(sqlite3.connect(tmp_path / "alice.db")) as alice:
        assert alice.execute("SELECT cents FROM account").fetchall() == [(900,)]
    [table] = list_blocks(FIRST_CLUSTER, "")
    assert table.split()[:5] in [line.split() for line in printed.splitlines()]
    states = re.findall(r"^n\d +\w+ +(COMMITTED|unknown) ", printed, re.M)
    assert sorted(states) == ["COMMITTED"] * (nodes - 2) + ["unknown"] * 2, printed
    assert '"state":"COMMITTED"' in printed


def test_first_screen_installs_runs_and_tests() -> None:
    screen = "\n".join(README.read_text(encoding="utf-8").splitlines()[:24])
    assert [each for each in ("pip install", "scripts/demo", "scripts/test") if each not in screen] == []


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
    check_readme(tmp_path)


def check_readme(tmp_path: Path) -> None:
    """Follow the README after its first screen, whose commands install the package and run these tests."""
    _install, _demo_and_tests, start, *others = list_blocks(README, "sh")
    programs = "".join(f"cat > {code.split()[1]} <<'END'\n{code}END\n" for code in list_blocks(README, "python"))
    script = "".join([start, programs, *others])
    printed = run_in_bash(script, tmp_path / "clone", tmp_path / "bank")

    shown = re.findall(r"^(?:python|raftcoord drill) .*?  # (.*)$", script, re.M)
    assert shown
    assert re.search(".*".join(map(re.escape, shown)), printed, re.S), printed

"""The units in docs/deploy/systemd are valid and hardened, and a node works under their restrictions."""

import re
import shutil
import signal
import subprocess
import sys
from ctypes.util import find_library
from pathlib import Path

import pytest

from raftcoord import COMMIT, Client, TxId
from raftcoord.processes.local_cluster import write_local_config
from tests.deploy.files import UNITS, unit_settings

INSTALLED = re.compile(r"/opt/\S+/bin(?=/)")
EXPOSURE_MAX = 15
"""Maximum `systemd-analyze security` exposure score, out of 100. An unrestricted service scores 96."""

pytestmark = [
    pytest.mark.real_start,
    pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="there is no systemd-analyze here"),
]


@pytest.fixture(params=sorted(path.name for path in UNITS.glob("*.service")))
def unit(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """Copy a unit, pointing its commands at this Python environment."""
    text = (UNITS / request.param).read_text()
    assert INSTALLED.search(text)
    copy = tmp_path / request.param
    programs = tmp_path / "bin"  # the environment's own path may contain spaces
    programs.symlink_to(Path(sys.executable).parent)
    copy.write_text(INSTALLED.sub(str(programs), text))
    return copy


def analyze(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["systemd-analyze", *arguments], capture_output=True, text=True, check=False)


def test_unit_passes_systemd_verify(unit: Path) -> None:
    done = analyze("verify", "--man=no", str(unit))
    assert (done.returncode, done.stderr) == (0, "")
    unit.write_text(unit.read_text().replace("NoNewPrivileges=yes", "NoNewPrivilege=yes"))
    assert "NoNewPrivilege" in analyze("verify", "--man=no", str(unit)).stderr


def test_unit_lets_libpq_search_its_home(unit: Path) -> None:
    """With "yes", the search for a client certificate is denied, and libpq does not use TLS."""
    assert unit_settings(unit, "ProtectHome") == ["tmpfs"]


def test_unit_exposure_score_is_low(unit: Path) -> None:
    done = analyze("security", "--offline=yes", f"--threshold={EXPOSURE_MAX}", str(unit))
    assert done.returncode == 0, done.stdout


@pytest.mark.skipif(find_library("seccomp") is None, reason="there is no libseccomp here")
@pytest.mark.cluster
def test_node_commits_under_syscall_filter(tmp_path: Path) -> None:
    config = write_local_config(tmp_path, 1)
    confined = [sys.executable, str(Path(__file__).with_name("confined.py")), str(UNITS / "raftcoord-node@.service")]
    node = [sys.executable, "-m", "raftcoord.node", str(config.path), "n1"]
    with subprocess.Popen([*confined, *node], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline().startswith("raftcoord node n1 ready"), process.communicate()[1]
        status = Path(f"/proc/{process.pid}/status").read_text()
        assert re.search(r"^Seccomp:\t2$", status, re.MULTILINE)
        with Client.from_config(config) as client:
            assert client.decide(TxId.new(), COMMIT).committed
        process.send_signal(signal.SIGTERM)
        assert process.wait(30) == 0

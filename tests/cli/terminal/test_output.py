"""Results that cannot be written: the exit code stays the same, and there is no traceback."""

import subprocess
import sys
from pathlib import Path

import pytest

FULL = Path("/dev/full")
RUN = "import sys; from raftcoord_cli.entry import main; sys.exit(main())"
OUTCOME = """import sys; from raftcoord_cli.terminal.options import Output
Output({json}).print_outcome({{'txid': 'a1'}}, 'COMMITTED a1'); sys.exit(3)"""


@pytest.mark.skipif(not FULL.exists(), reason="there is no /dev/full here")
@pytest.mark.parametrize("as_json", [False, True])
def test_outcome_falls_back_to_stderr_on_full_disk(as_json: bool) -> None:
    with FULL.open("w") as full:
        done = subprocess.run(
            [sys.executable, "-c", OUTCOME.format(json=as_json)], stdout=full, stderr=subprocess.PIPE, text=True
        )
    assert done.returncode == 3
    assert done.stderr == "COMMITTED a1 (standard output cannot be written: No space left on device)\n"


@pytest.mark.skipif(not FULL.exists(), reason="there is no /dev/full here")
def test_json_error_falls_back_to_stderr_on_full_disk(tmp_path: Path) -> None:
    with FULL.open("w") as full:
        command = [sys.executable, "-c", RUN, "status", "-o", "json"]
        done = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True, cwd=tmp_path)
    assert done.returncode == 2
    assert done.stderr.startswith("error: there is no file cluster.yaml")
    assert "Traceback" not in done.stderr


def test_command_runs_with_closed_stdout(tmp_path: Path) -> None:
    command = f'"{sys.executable}" -c "{RUN}" init >&-'
    done = subprocess.run(command, shell=True, stderr=subprocess.PIPE, text=True, cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    assert (tmp_path / "cluster.yaml").exists()

"""The manual's custom participant passes the conformance suite, and its commands do what it says."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord.core.participant import TABLE, Ask, BranchState
from tests.support.pages import block, blocks, table_rows

RAFTCOORD = Path(sys.executable).with_name("raftcoord")


def write_files(directory: Path) -> None:
    for code in blocks("python custom participant"):
        name = code.splitlines()[0].removeprefix("# ")
        assert name.endswith(".py"), name
        (directory / name).write_text(code)
    (directory / "order.json").write_text(block("json custom participant"))


def environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}


class Shell:
    """Runs the tutorial's commands in ``directory``.

    One that ends with & runs until ``close``, after it has printed ready.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._behind: list[subprocess.Popen[bytes]] = []

    def run(self, line: str) -> subprocess.CompletedProcess[str]:
        command = self._command(line)
        return subprocess.run(
            command, cwd=self._directory, env=environment(), capture_output=True, text=True, timeout=60, check=False
        )

    def start(self, line: str) -> bytes:
        """Start a command. Returns the first line that it prints."""
        command = self._command(line.removesuffix("&"))
        process = subprocess.Popen(command, cwd=self._directory, env=environment(), stdout=subprocess.PIPE)
        self._behind.append(process)
        assert process.stdout is not None
        return process.stdout.readline()

    def close(self) -> None:
        for process in self._behind:
            process.terminate()
            process.communicate(timeout=30)

    def _command(self, line: str) -> list[str]:
        program, *arguments = shlex.split(line)
        return {"python": [sys.executable], "raftcoord": [str(RAFTCOORD)]}[program] + arguments


def conformance(directory: Path, only: str = "") -> subprocess.CompletedProcess[str]:
    assert block("sh check custom participant") == "python -m pytest test_seats.py\n"
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-rf", "-k", only, "test_seats.py"],
        cwd=directory,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.part("rest")  # takes several seconds
def test_guide_participant_passes_conformance_suite(tmp_path: Path) -> None:
    write_files(tmp_path)
    done = conformance(tmp_path)
    assert done.returncode == 0, done.stdout
    assert " 1 skipped" in done.stdout, "only the outage test does not apply to a file"


@pytest.mark.nightly
def test_conformance_suite_detects_missing_tombstone(tmp_path: Path) -> None:
    write_files(tmp_path)
    seats = tmp_path / "seats.py"
    line = '        self.finish(txid, "aborted")\n'
    assert line in seats.read_text()
    seats.write_text(
        seats.read_text().replace(line, "        if self.action(txid, Ask.ABORT) is not Action.TOMBSTONE:\n    " + line)
    )
    done = conformance(tmp_path, "abort or tombstone")
    failed = set(re.findall(r"^FAILED \S+::(\w+)", done.stdout, re.MULTILINE))
    assert failed == {"test_an_abort_refuses_the_prepare_that_comes_late", "test_a_tombstone_survives_kill_9"}
    assert "obligation 5" in done.stdout


def test_documented_state_table_matches_code() -> None:
    for state, *cells in table_rows("state", "prepare", "commit", "abort"):
        actions = [TABLE[BranchState(state.strip("*")), ask].action.value for ask in Ask]
        assert [cell.replace("`", "") for cell in cells] == actions


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.skipif(not RAFTCOORD.exists(), reason="the command raftcoord is not installed next to this Python")
def test_guide_commands_run_as_written(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_files(tmp_path)
    begin, submit, down = (block(f"sh {each} custom participant").splitlines() for each in ("start", "call", "stop"))
    shell = Shell(tmp_path)
    try:
        for line in begin[:2]:  # init and up
            done = shell.run(line)
            assert done.returncode == 0, done.stderr
        monkeypatch.setenv(*begin[2].removeprefix("export ").split("="))
        for line in begin[3:]:
            assert line.endswith("&")
            assert b" ready" in shell.start(line)
        first, again = shell.run(submit[0]), shell.run(submit[0])
        assert (first.returncode, again.returncode) == (0, 3), first.stdout + first.stderr + again.stderr
        assert "COMMITTED" in first.stdout
        assert "by seats: seat A1 is taken" in again.stdout
    finally:
        shell.close()
        ended = shell.run(down[0])
    assert ended.returncode == 0, ended.stderr

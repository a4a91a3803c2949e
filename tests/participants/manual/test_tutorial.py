"""The manual's custom participant passes the conformance suite, and sells a seat once."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import testing
from raftcoord.core.participant import TABLE, Ask, BranchState
from tests.support.pages import block, blocks, table_rows
from tests.support.paths import ROOT

EXAMPLE = ROOT / "docs" / "examples" / "custom_participant" / "seats.py"


def write_files(directory: Path) -> None:
    for code in blocks("python custom participant"):
        name = code.splitlines()[0].removeprefix("# ")
        assert name.endswith(".py"), name
        (directory / name).write_text(code)
    shutil.copy(EXAMPLE, directory)


def environment() -> dict[str, str]:
    return {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}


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


def test_guide_shows_the_code_of_the_example() -> None:
    assert block("python custom participant excerpt") in EXAMPLE.read_text()


def test_served_participant_sells_a_seat_once(tmp_path: Path) -> None:
    order = {"seats": {"seat": "A1", "guest": "alice"}}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(runpy.run_path(str(EXAMPLE))["Seats"](tmp_path), "seats")
        assert client.submit(order, wait="completed")
        assert client.submit(order).reason == "seat A1 is taken"

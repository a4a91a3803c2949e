"""scripts/nightly counts its tests, names each failure, and ends in order."""

import re
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import yaml

from tests import nightly
from tests.nightly import Night
from tests.support.paths import ROOT

FAILS = "raise SystemExit(6)"
INTERRUPTS = """
import os, signal, time
try:
    os.kill(os.getppid(), signal.SIGINT)
    for _ in range(12_000):  # a signal that arrives just before a sleep is handled only after it
        time.sleep(0.05)
except KeyboardInterrupt:
    print("ended in order")
"""


def run(monkeypatch: pytest.MonkeyPatch, scratch: Path, *parts: str, minutes: float = 75.0) -> int:
    """Run parts that are made of small programs."""

    def drills(night: Night) -> None:
        night.check("drills", sys.executable, "-c", "pass")
        night.check("drills", sys.executable, "-c", FAILS)

    def kills(night: Night) -> None:
        night.call(sys.executable, "-c", INTERRUPTS)

    monkeypatch.setattr(nightly, "PARTS", {"drills": (drills, 1), "kills": (kills, 1), "tests": (kills, 1)})
    monkeypatch.setattr(nightly, "DEFAULT_PARTS", list(nightly.PARTS))
    return nightly.run(list(parts), minutes, None, scratch)


def test_summary_lists_failures_and_skipped_parts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(monkeypatch, tmp_path, "drills") == 1
    last = capfd.readouterr().out.splitlines()[-3:]
    assert last[0] == "drills     tested: 2 drills; failed: 1"
    assert last[1] == "NOT TESTED: scripts/nightly kills tests"
    assert last[2].startswith("FAILED: ")
    assert last[2].endswith(f" -c '{FAILS}'")


def test_summary_counts_checks_skipped_by_time_limit(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(monkeypatch, tmp_path, "drills", minutes=0.0) == 0
    assert "drills     tested: nothing; failed: 0; no time was left for 2 drills" in capfd.readouterr().out


@pytest.mark.real_start
def test_ctrl_c_skips_remaining_parts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(monkeypatch, tmp_path, "kills", "drills") == 130
    out = capfd.readouterr().out
    assert "ended in order\n" in out
    assert "NOT TESTED: scripts/nightly drills tests" in out


def test_failed_story_prints_replay_command(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "stories.py").write_text(
        "import sys\n"
        "if sys.argv[1] == 'mysql': sys.exit('python -m stories mysql --replay STORY')\n"
        "print('7 stories passed')\n"
    )
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(nightly, "STORIES", "stories")
    nightly.steps(night := Night(1.0, None, tmp_path))
    assert (night.tested, night.failed) == ({"stories": 35}, ["python -m stories mysql --replay STORY"])


@pytest.mark.nightly
def test_broken_seed_is_listed_once(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    night = Night(1.0, None, tmp_path)
    lines = ["Run it again:", "  raftcoord sim replay 7", "  raftcoord sim replay 7 --plan plan.json"]
    monkeypatch.setattr(night, "call", lambda *_: nightly.Done(6, lines))
    night.hunt(1.0)
    assert night.failed == ["raftcoord sim replay 7"]


def test_each_failed_test_prints_rerun_command(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "@pytest.mark.parametrize('name', ['a b', 'c'])\n"
        "def test_it(name): assert name == 'c', 'one - two'\n"
    )
    night = Night(75.0, None, tmp_path)
    night.tests("tests", "-n0", "-p", "no:cacheprovider", "--rootdir", str(tmp_path), str(tmp_path))
    assert night.tested == {"tests": 1}
    (again,) = night.failed
    assert " -m pytest -m '' '" in again
    assert again.endswith("/test_it.py::test_it[a b]'")


def test_failure_is_listed_once_and_without_those_of_an_inner_pytest(tmp_path: Path) -> None:
    (tmp_path / "inner.py").write_text("def test_inner(): assert False\n")
    (tmp_path / "test_outer.py").write_text(
        "import pytest, subprocess, sys\n"
        "@pytest.fixture\n"
        "def failing_teardown(): yield; raise OSError\n"
        "def test_outer(failing_teardown):\n"
        f"    subprocess.run([sys.executable, '-m', 'pytest', 'inner.py'], cwd={str(tmp_path)!r}, check=True)\n"
    )
    night = Night(75.0, None, tmp_path)
    night.tests("tests", "-n0", "-p", "no:cacheprovider", "--rootdir", str(tmp_path), str(tmp_path))
    (again,) = night.failed
    assert again.endswith("/test_outer.py::test_outer")


@pytest.mark.parametrize("versions", ["lowest", "newest"])
def test_other_versions_run_both_parts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, versions: str) -> None:
    monkeypatch.setattr(Night, "call", call := Mock(return_value=Mock(code=0, lines=[])))
    nightly.PARTS[versions][0](Night(1.0, None, tmp_path))
    assert "-m not nightly" in " ".join(call.call_args.args)


def test_workflow_schedules_every_part_and_tests_oldest_and_newest_python() -> None:
    jobs = yaml.safe_load((ROOT / ".github/workflows/tests.yml").read_text())["jobs"]
    supported = re.findall(r"Programming Language :: Python :: (3\.\d+)", (ROOT / "pyproject.toml").read_text())
    assert jobs["nightly"]["strategy"]["matrix"]["part"] == nightly.DEFAULT_PARTS
    assert (ROOT / ".python-version").read_text().split() == supported
    assert jobs["default"]["steps"][1]["with"] == {"python-version-file": ".python-version"}

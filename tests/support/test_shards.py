"""Each file of tests is run by exactly one worker."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.shards import divide

TEXTS = {
    "long": "",
    "nodes": "@pytest.mark." + "cluster",
    "more nodes": "pytestmark = [pytest.mark." + "cluster, slow]",
    "grown": "pytest.mark.xdist_" + 'group("grown")',
    "also grown": "pytest.mark.xdist_" + 'group("grown")',
    **{f"new {number}": "" for number in range(12)},
}


@pytest.mark.parametrize("count", [1, 2, 4, 40])
def test_each_file_is_in_one_part_with_its_group(count: int) -> None:
    parts = divide(TEXTS, {"long": 16, "deleted": 100}, count)
    assert sorted(name for part in parts for name in part) == sorted(TEXTS)
    assert all(("nodes" in part, "grown" in part) == ("more nodes" in part, "also grown" in part) for part in parts)


def test_parts_take_the_same_time() -> None:
    assert [len(part) for part in divide(TEXTS, {"long": 16}, 2)] == [1, 16]


CONFTEST = """
from pathlib import Path
from tests.support import shards
shards.ROOT, shards.DURATIONS = Path.cwd(), Path("durations.txt")
pytest_plugins = ["tests.support.shards"]
"""
TEST = """
import pytest
@pytest.mark.parametrize("number", range(3))
def test(number):
    with open("ran", "a") as file:
        file.write(f"{__name__} {number}\\n")
"""


@pytest.mark.slow("it starts pytest with two workers")
def test_own_and_spare_tests_run_once(tmp_path: Path) -> None:
    seconds = {f"tests/{package}/test_{number}.py": 20 if number else 1 for package in "abc" for number in range(3)}
    for name in seconds:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).with_name("__init__.py").touch()
        (tmp_path / name).write_text(TEST)
    (tmp_path / "durations.txt").write_text("".join(f"{name} {value}\n" for name, value in seconds.items()))
    (tmp_path / "conftest.py").write_text(CONFTEST)
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    environment.pop("RAFTCOORD_WRITE_DURATIONS", None)
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "xdist", "-n", "2", "--dist", "each"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stdout + done.stderr
    ran = (tmp_path / "ran").read_text().splitlines()
    assert len(ran) == len(set(ran)) == 27
    assert "[100%]" in done.stdout

"""Each default test is in exactly one part, and each command runs the parts that it should."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT, program_environment

pytestmark = pytest.mark.slow("it starts pytest")

CONFTEST = """
pytest.register_assert_rewrite(*pytest_plugins)
from tests.support import shards
shards.ROOT, shards.DURATIONS = Path.cwd(), Path("durations.txt")
"""
PACKAGE_TESTS = """
import pytest
@pytest.fixture
def mariadb(): pass
@pytest.fixture
def bank(mariadb): pass
def test_fixture(bank): pass
@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_driver(driver): pass
@pytest.mark.slow("reason")
def test_slow(): pass
@pytest.mark.cluster
def test_cluster(): pass
@pytest.mark.real_start
def test_start(): pass
@pytest.mark.cluster
@pytest.mark.part("quick")
def test_included(): pass
@pytest.mark.part("rest")
def test_excluded(): pass
@pytest.mark.nightly
def test_night(): pass
@pytest.mark.parametrize("program", ["PostgreSQL", "Chromium"])
def test_missing(program): pytest.skip(f"NOT TESTED: {program}: not found")
"""
FILES = {
    "test_root.py": "def test_root(): pass",
    "core/test_package.py": PACKAGE_TESTS,
    "core/added/test_subfolder.py": "def test_subfolder(): pass",
    "added/test_folder.py": "import pytest\n@pytest.mark.part('quick')\ndef test_folder(): pass",
}
QUICK = ["root", "subfolder", "driver[psycopg]", "included"]
REST = ["folder", "driver[pymysql]", "fixture", "slow", "cluster", "start", "excluded"]


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A small suite with the settings of this one."""
    for name, text in {**FILES, "conftest.py": (ROOT / "tests/conftest.py").read_text() + CONFTEST}.items():
        (tmp_path / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "tests" / name).write_text(text)
    (tmp_path / "durations.txt").write_text("tests/test_root.py 7 9\n")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    return tmp_path


def run_pytest(project: Path, *arguments: str, **settings: str) -> str:
    inherited = {name: value for name, value in program_environment().items() if not name.startswith("RAFTCOORD_")}
    environment = inherited | settings | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    environment["PYTEST_ADDOPTS"] = "-p xdist -rp --maxprocesses 2"
    command = [sys.executable, "-P", "-m", "pytest", *arguments]
    done = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def passed(output: str) -> list[str]:
    return sorted(line.partition("::test_")[2] for line in output.splitlines() if line.startswith("PASSED"))


def test_plain_pytest_runs_quick_part_with_workers_and_brief_summary(project: Path) -> None:
    output = run_pytest(project)
    assert passed(output) == sorted(QUICK)
    assert "bringing up nodes" in output
    assert [line for line in output.splitlines() if "NOT TESTED" in line] == ["NOT TESTED: PostgreSQL: not found"]
    assert output.count("scripts/test --all") == 1


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--part", "rest", "-n0"], REST),
        (["tests"], QUICK + REST),
        (["-m", "not nightly"], QUICK + REST),
        (["-k", "driver"], ["driver[psycopg]", "driver[pymysql]"]),
        (["--ignore=tests/test_root.py"], QUICK[1:] + REST),
    ],
)
def test_arguments_select_beyond_quick_part(project: Path, arguments: list[str], expected: list[str]) -> None:
    assert passed(run_pytest(project, *arguments)) == sorted(expected)


def test_quick_part_in_ci_reports_skips_and_keeps_other_durations(project: Path) -> None:
    output = run_pytest(project, "-n0", RAFTCOORD_INSTALL_SERVERS="1", RAFTCOORD_WRITE_DURATIONS="1")
    assert passed(output) == sorted(QUICK)
    assert "NOT TESTED: Chromium" in output
    _, quick_s, rest_s = (project / "durations.txt").read_text().splitlines()[-1].split()
    assert (quick_s != "7", rest_s) == (True, "9")


@pytest.mark.real_start
@pytest.mark.parametrize("package", ["xdist", "hypothesis", "msgpack"])
def test_missing_package_names_the_install_command(package: str) -> None:
    program = f"import sys, pytest; sys.modules[{package!r}] = None; sys.exit(pytest.main(['tests/test_errors.py']))"
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, env=environment, capture_output=True, text=True)
    [line] = done.stderr.splitlines()
    assert done.returncode == 1
    assert "scripts/test" in line


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("scripts/test", "postgresql, pytest"),
        ("scripts/test tests/core", "servers, pytest tests/core"),
        ("scripts/test --all", "servers, ruff, ruff, mypy, pytest --part quick, pytest --part rest"),
        ("scripts/test -x --all", "servers, ruff, ruff, mypy, pytest -m not nightly -x"),
        (".ci/run", "ruff, ruff, mypy, servers, pytest, servers, pytest --part rest"),
    ],
)
def test_scripts_run_their_steps_and_stop_at_a_failure(tmp_path: Path, command: str, expected: str) -> None:
    files = {name: (ROOT / name).read_text() for name in (".ci/run", "scripts/test", "scripts/lint")} | {
        "scripts/environment": "root=$PWD venv=$PWD; ready_environment() { :; }",
        "scripts/servers": "ready_postgresql() { echo postgresql; }; ready_servers() { echo servers; }",
        "bin/python": '#!/bin/sh\ncase $2 in ruff|mypy) echo $2;; -m) shift 2; echo "$*"; exit $CODE;; esac',
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)

    def run(code: int) -> str:
        environment = {"PATH": os.environ["PATH"], "CODE": str(code)}
        done = subprocess.run(command.split(), cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return ", ".join(re.sub(" --disable-plugin-autoload .* -n auto", "", done.stdout).splitlines())

    assert run(0) == expected
    assert run(1).count("pytest") == 1

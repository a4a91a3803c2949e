"""The settings that every run of pytest makes."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytest_plugins = ["pytester"]

PYPROJECT = ROOT / "pyproject.toml"


def test_subprocesses_write_bytecode_cache(tmp_path: Path) -> None:
    """Also where the environment forbids it: each of them would compile raftcoord again."""
    (tmp_path / "compiled.py").write_text("import compiled")
    subprocess.run([sys.executable, "-c", "import compiled"], cwd=tmp_path, check=True)
    assert list(tmp_path.glob("__pycache__/compiled.*.pyc"))
    assert "PYTHONDONTWRITEBYTECODE" not in os.environ


@pytest.mark.real_start
def test_no_terminal_width_is_inherited() -> None:
    """Otherwise a table would have other columns with several workers than with one."""
    program = "import os; assert 'COLUMNS' not in os.environ"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.nightly
def test_hung_test_prints_stack_and_ends_run(pytester: pytest.Pytester) -> None:
    """Also one that catches every exception, as the simulator does in its greenlets."""
    pytester.makepyfile(
        """
        from time import sleep

        def test_that_hangs():
            while True:
                try: sleep(60)
                except BaseException: pass
        """
    )
    options = ("-c", str(PYPROJECT), "--rootdir", ".", "-p", "no:cacheprovider", ".", "-o", "faulthandler_timeout=0.2")
    result = pytester.runpytest_subprocess(*options)
    assert result.ret == 1
    result.stderr.fnmatch_lines(["Timeout (0:00:00.2*", "* in test_that_hangs"])


@pytest.mark.nightly
@pytest.mark.parametrize(("dist", "passed"), [("loadgroup", 1), ("each", 2)])
def test_summary_counts_nightly_tests_that_did_not_run(
    dist: str, passed: int, pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makeconftest((ROOT / "tests" / "conftest.py").read_text("utf-8"))
    pytester.makepyfile(
        """
        import pytest

        def test_of_every_run(): pass

        @pytest.mark.nightly
        @pytest.mark.parametrize("number", range(3))
        def test_of_the_night(number): pass
        """
    )
    options = ("-c", str(PYPROJECT), "--rootdir", ".", "-p", "no:cacheprovider", ".")
    result = pytester.runpytest_subprocess(*options, "-n2", "--dist", dist)
    result.stdout.fnmatch_lines(["NOT TESTED: nightly tests (3). scripts/nightly runs them", f"{passed} passed*"])


@pytest.mark.slow("it starts pytest")
@pytest.mark.parametrize("is_brief", [True, False])
def test_summary_reports_upgrade_tests_without_commits(
    is_brief: bool, pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    pytester.makeconftest((ROOT / "tests" / "conftest.py").read_text("utf-8"))
    pytester.makepyfile(
        f"""
        import pytest
        from tests.judges.releases.sources import unpack
        from tests.support import parts

        @pytest.mark.parametrize("digit", "12")
        def test_upgrade(digit, tmp_path):
            parts.is_brief = lambda config: {is_brief}  # only a run of the whole quick part is brief
            unpack(digit * 40, tmp_path)
        """
    )
    result = pytester.runpytest_subprocess("-c", str(PYPROJECT), "--rootdir", ".", "-p", "no:cacheprovider", ".")
    result.assert_outcomes(skipped=2)
    assert sum(line.startswith("NOT TESTED: the upgrade tests did not run") for line in result.outlines[-3:]) == 1

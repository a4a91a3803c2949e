"""A resumed run repeats only the tests that have not passed."""

import pytest

pytest_plugins = ["pytester"]

TESTS = """
import pytest

@pytest.fixture
def broken():
    yield
    raise OSError

@pytest.mark.parametrize("text", ["a@b", "a\\tb", ""])
def test_text(text): assert text

def test_teardown(broken): pass
"""


def test_resumed_run_omits_passed_tests(pytester: pytest.Pytester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_TESTS_END", "inf")
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(TESTS)
    options = ("-p", "tests.support.resume", "-p", "tests.support.markers", "-Wignore", "--resume=outcomes.tsv")
    pytester.runpytest(*options, "--minutes=0").assert_outcomes(skipped=4)
    pytester.runpytest(*options, "--minutes=5").assert_outcomes(passed=3, failed=1, errors=1)
    pytester.runpytest(*options).assert_outcomes(passed=1, failed=1, errors=1)

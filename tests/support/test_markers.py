"""A slow test without a marker is reported, and tests with real clusters run one at a time."""

from typing import Any

import pytest

from tests.support import markers, until

pytest_plugins = ["pytester"]

SLOW = """
    import time, pytest
    {marker}
    def test_it(): time.sleep(0.15)
"""


def run(
    pytester: pytest.Pytester, *options: str, nightly: dict[str, str] | None = None, **measured: Any
) -> pytest.RunResult:
    """Run the tests in the directory of ``pytester`` with our markers, a limit of 0.1 s and an idle machine."""
    pytester.makeini("[pytest]\nmarkers =\n  slow: x\n  cluster: x\n  nightly: x\n")
    idle = {"LIMIT_S": 0.1, "GRACE_S": 0.0, "piece_s": lambda: markers.PIECE_S, "stalled_s": lambda: 1.0}
    with pytest.MonkeyPatch.context() as replaced:
        replaced.setattr(until, "stalled_s", lambda: 0.0)
        for variable in markers.NIGHTLY:
            replaced.delenv(variable, raising=False)
        for variable, text in (nightly or {}).items():
            replaced.setenv(variable, text)
        for name, value in (idle | measured).items():
            replaced.setattr(markers, name, value)
        return pytester.runpytest_inprocess("-p", "tests.support.markers", *options)


@pytest.mark.parametrize("marker", ["", '@pytest.mark.slow("a real timeout")', "@pytest.mark.nightly"])
def test_slow_test_passes_and_is_reported_unless_marked(pytester: pytest.Pytester, marker: str) -> None:
    pytester.makepyfile(SLOW.format(marker=marker))
    result = run(pytester)
    result.assert_outcomes(passed=1)
    assert ("SLOW: " in result.stdout.str()) is (not marker)
    if not marker:
        result.stdout.fnmatch_lines(["SLOW: *::test_it took * s", "The limit is 0.1 s.*"])


def test_slow_tests_are_not_reported_in_nightly_run(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(SLOW.format(marker=""))
    run(pytester, nightly={"RAFTCOORD_FUZZ": "nightly"}).stdout.no_fnmatch_line("SLOW: *")


def test_slow_tests_are_not_reported_without_pressure_stall_data(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(SLOW.format(marker=""))
    run(pytester, stalled_s=lambda: 0.0).stdout.no_fnmatch_line("SLOW: *")


@pytest.mark.parametrize(
    ("real_s", "undisturbed_s", "worked_s", "slowness", "expected"),
    [(4, 4, 1, 1, 4), (4, 4, 1, 2, 2), (9, 1, 5, 1, 2.5), (9, 1, 8, 1, 4), (9, 1, 8, 2, 2), (4, 4, 1, 0.5, 4)],
)
def test_duration_is_adjusted_for_busy_or_slow_machine(
    real_s: float,
    undisturbed_s: float,
    worked_s: float,
    slowness: float,
    expected: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with monkeypatch.context() as replaced:
        replaced.setattr(markers, "piece_s", lambda: slowness * markers.PIECE_S)
        assert markers.idle_s(real_s, undisturbed_s, worked_s) == expected


def test_remaining_tests_are_skipped_after_nightly_deadline(pytester: pytest.Pytester) -> None:
    pytester.makepyfile("def test_it(): raise AssertionError")
    run(pytester, nightly={"RAFTCOORD_TESTS_END": "1000"}).assert_outcomes(skipped=1)


def test_slow_marker_requires_reason(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(SLOW.format(marker="@pytest.mark.slow"))
    result = run(pytester)
    assert result.ret == pytest.ExitCode.USAGE_ERROR
    result.stderr.fnmatch_lines(["*::test_it: say why it is slow*"])


def test_cluster_tests_share_one_worker_and_precede_slowest_files(pytester: pytest.Pytester) -> None:
    pytester.makepyfile(
        test_a="import pytest\ndef test_1(): pass\n@pytest.mark.cluster\ndef test_2(): pass",
        test_b='import pytest\ndef test_3(): pass\n@pytest.mark.slow("x")\ndef test_4(): pass',
        test_c="import pytest\n@pytest.mark.cluster\ndef test_5(): pass",
        conftest="""
            def pytest_collection_finish(session):
                for item in session.items:
                    print(item.name, "in", item.get_closest_marker("xdist_group").args[0].rpartition("/")[2])
        """,
    )
    result = run(pytester, "--collect-only", "-s")
    shown = [line for line in result.outlines if " in " in line and line.startswith("test_")]
    assert shown == [
        "test_2 in cluster",
        "test_5 in cluster",
        "test_3 in test_b.py",
        "test_4 in test_b.py",
        "test_1 in test_a.py",
    ]

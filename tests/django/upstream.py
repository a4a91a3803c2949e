"""Runs Django's tests ``transactions`` and ``transaction_hooks`` on PostgreSQL, with its ``atomic`` and with ours.

pip fetches the source distribution of the installed version. Exit codes: 0 every difference has a reason, 1 one has
none, 5 the source distribution is not available.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from fnmatch import fnmatch
from pathlib import Path
from typing import Final

import django

from raftcoord.tools.database_servers import DatabaseServer
from tests.django.example import entry
from tests.support.paths import program_environment

PASSED_MIN: Final = 80
_ABORTED: Final = "an outermost `with` block that must roll back raises Aborted, where Django's ends silently"
_CLOSED: Final = "a connection cannot be closed inside a block, because a pool would pass on its open branch"
_PRIVATE: Final = "the test uses Django's private list savepoint_ids, which does not hold raftcoord's savepoints"
EXPLAINED: Final = {
    "*.AtomicTests.test_force_rollback": _ABORTED,
    "*.AtomicTests.test_merged_commit_rollback": _ABORTED,
    "*.test_merged_outer_rollback": _ABORTED,
    "*.test_atomic_prevents_queries_in_broken_transaction": _ABORTED,
    "*.test_mark_for_rollback_on_error_in_transaction": _ABORTED,
    "*.test_atomic_prevents_queries_in_broken_transaction_after_client_close": _CLOSED,
    "*.test_hooks_cleared_on_reconnect": _CLOSED,
    "*.test_atomic_does_not_leak_savepoints_on_failure": _PRIVATE,
    "*.test_failure_on_exit_transaction": _PRIVATE,
}
"""The reason for each expected failure, by a pattern of test names."""

_SETTINGS: Final = """
INSTALLED_APPS = ["raftcoord.django", "transactions", "transaction_hooks"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "only for tests"
TEST_RUNNER = "upstream_runner.Runner"
"""
_RUNNER: Final = """
import json, os, pathlib, types, unittest
import django.db
from django.test.runner import DiscoverRunner
from raftcoord.django import atomic, testing

passed = []

class Result(unittest.TextTestResult):
    def addSuccess(self, test):
        passed.append(test.id())

class Runner(DiscoverRunner):
    def get_resultclass(self):
        return Result

    def build_suite(self, *args, **kwargs):
        own = django.db.transaction
        if os.environ["ATOMIC"] == "raftcoord":  # only in the tests: Django's internals keep their own
            django.db.transaction = types.SimpleNamespace(**{**vars(own), "atomic": atomic})
        import transaction_hooks.tests, transactions.tests
        django.db.transaction = own
        return super().build_suite(*args, **kwargs)

    def run_suite(self, suite, **kwargs):
        with testing.cluster():
            result = super().run_suite(suite, **kwargs)
        pathlib.Path(os.environ["ATOMIC"] + ".json").write_text(json.dumps(passed))
        return result
"""


def run(tests: Path, whose: str) -> tuple[set[str], str]:
    """Return the tests that have passed, and the output."""
    done = subprocess.run(
        [sys.executable, "-m", "django", "test", "--noinput", "transactions", "transaction_hooks"],
        cwd=tests,
        env=program_environment() | {"ATOMIC": whose, "DJANGO_SETTINGS_MODULE": "upstream_settings"},
        capture_output=True,
        text=True,
        timeout=600,
    )
    assert (tests / f"{whose}.json").exists(), done.stderr
    return set(json.loads((tests / f"{whose}.json").read_text())), done.stderr


def main() -> int:
    with tempfile.TemporaryDirectory() as directory:
        download = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--no-binary", "django"]
        if subprocess.run([*download, f"Django=={django.__version__}"], cwd=directory, timeout=600).returncode:
            print("NOT TESTED: pip could not fetch Django's source distribution", file=sys.stderr)
            return 5
        (archive,) = Path(directory).glob("*.tar.gz")
        subprocess.run(["tar", "-xf", archive, "--strip-components=1"], cwd=directory, check=True)
        tests = Path(directory, "tests")
        server = DatabaseServer("postgresql")
        try:
            server.start()
            databases = {"default": entry(server, "upstream")}
            (tests / "upstream_settings.py").write_text(f"{_SETTINGS}DATABASES = {databases!r}\n")
            (tests / "upstream_runner.py").write_text(_RUNNER)
            (theirs, _), (ours, output) = run(tests, "django"), run(tests, "raftcoord")
        finally:
            server.stop()
    reasons = {
        name: next((reason for pattern, reason in EXPLAINED.items() if fnmatch(name, pattern)), None)
        for name in sorted(theirs - ours)
    }
    if not all(reasons.values()):
        print(output)
    for name, reason in reasons.items():
        print(f"{name}: {reason or 'UNEXPECTED'}")
    print(f"Django {django.__version__}: raftcoord's atomic passes {len(ours & theirs)} of {len(theirs)}")
    return 0 if all(reasons.values()) and len(ours) >= PASSED_MIN else 1


if __name__ == "__main__":
    sys.exit(main())

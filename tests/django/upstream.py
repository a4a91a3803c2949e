"""Runs the tests of Django and of libraries that hook into its transactions, on PostgreSQL.

Each suite runs with Django's ``atomic``, with ours, and with ours plus a key and a task in each outermost block. pip
fetches the source distributions. The arguments name the suites, and the default is all of them. Exit codes: 0 every
difference has a reason, 1 one has none, 2 wrong usage, 5 a source distribution is not available.
"""

import json
import os
import subprocess
import sys
import tempfile
from fnmatch import fnmatch
from pathlib import Path
from typing import Final, NamedTuple

import django

from raftcoord.tools.database_servers import DatabaseServer
from tests.django.example import entry
from tests.support.paths import ROOT, program_environment

_ABORTED: Final = "an outermost `with` block that must roll back raises Aborted, where Django's ends silently"
_CLOSED: Final = "a connection cannot be closed inside a block, because a pool would pass on its open branch"
_OTHER_ALIAS: Final = "a nested block can use only the outer block's databases"
_PRIVATE: Final = "the test uses Django's private list savepoint_ids, which does not hold raftcoord's savepoints"
_TIMED: Final = "the test starts no transaction, and fails on a busy machine, because it allows only 0.1 s"


class Suite(NamedTuple):
    requirement: str
    directory: str
    """The directory of the test project in the source distribution."""
    labels: tuple[str, ...]
    settings: str
    """Python code that follows the project's own settings. ``SERVER`` is an entry for DATABASES."""
    passed_min: int
    explained: dict[str, str]
    """The reason for each expected failure, keyed by a pattern of test names."""
    needs: tuple[str, ...] = ()


SUITES: Final = {
    "django": Suite(
        f"Django=={django.__version__}",
        "tests",
        ("transactions", "transaction_hooks"),
        """
INSTALLED_APPS = ["transactions", "transaction_hooks"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
SECRET_KEY = "only for tests"
DATABASES = {"default": SERVER}
""",
        80,
        {
            "*.AtomicTests.test_force_rollback": _ABORTED,
            "*.AtomicTests.test_merged_commit_rollback": _ABORTED,
            "*.test_merged_outer_rollback": _ABORTED,
            "*.test_atomic_prevents_queries_in_broken_transaction": _ABORTED,
            "*.test_mark_for_rollback_on_error_in_transaction": _ABORTED,
            "*.test_atomic_prevents_queries_in_broken_transaction_after_client_close": _CLOSED,
            "*.test_hooks_cleared_on_reconnect": _CLOSED,
            "*.test_atomic_does_not_leak_savepoints_on_failure": _PRIVATE,
            "*.test_failure_on_exit_transaction": _PRIVATE,
        },
    ),
    "django-tenants": Suite(
        "django-tenants==4.0.1",
        "dts_test_project",
        ("django_tenants.tests",),
        """
from dts_test_project.settings import *
DATABASES = {"default": {**SERVER, "ENGINE": "django_tenants.postgresql_backend"}}
""",
        80,
        {},
    ),
    "django-cachalot": Suite(
        "django-cachalot==2.9.1",
        ".",
        ("cachalot.tests", "cachalot.admin_tests"),
        """
from settings import *
DATABASES = {"default": SERVER, "sqlite3": {**DATABASES["default"], "TEST": {"NAME": "test.db"}}}
CACHES = {"default": CACHES["default"], "filebased": {**CACHES["filebased"], "LOCATION": "cache"}}
""",
        150,
        {
            "*.test_heterogeneous_atomics*": _OTHER_ALIAS,
            "*.test_raw_drop": _ABORTED,
            "*.test_get_last_invalidation": _TIMED,
        },
        ("django-debug-toolbar", "beautifulsoup4", "soupsieve", "pytz"),
    ),
    "django-reversion": Suite(
        "django-reversion==6.5.2",
        "tests",
        ("test_app",),
        """
from test_project.settings import *
DATABASES = {alias: {**SERVER, "NAME": f"reversion_{alias}"} for alias in DATABASES}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
COMMIT_IN_TESTCASES = True
""",
        120,
        {
            "*.testAddMetaMultDb": _OTHER_ALIAS,
            "*.testCreateRevisionMultiDb": _OTHER_ALIAS,
            "*.testTransactionInRollbackState": _ABORTED,
        },
    ),
}


def fetch(suite: Suite, directory: Path) -> bool:
    """Unpack the source distribution into ``directory``, and install what its tests need there."""
    pip, name = [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check"], suite.requirement.split("=")[0]
    commands = [[*pip, "download", "--no-deps", "--no-binary", name, suite.requirement]]
    commands += [[*pip, "install", "--no-deps", "--target", "packages", *suite.needs]] if suite.needs else []
    if any(subprocess.run(command, cwd=directory, timeout=600).returncode for command in commands):
        return False
    (archive,) = directory.glob("*.tar.gz")
    subprocess.run(["tar", "-xf", archive, "--strip-components=1"], cwd=directory, check=True)
    return True


def run(suite: Suite, directory: Path, mode: str) -> tuple[set[str], dict[str, str], int]:
    """Return the tests that have passed, the tracebacks of the others, and the number of raftcoord's transactions."""
    results, project = directory / f"{mode}.json", directory / suite.directory
    path = os.pathsep.join(map(str, (project, directory, directory / "packages", ROOT)))
    done = subprocess.run(
        [sys.executable, ROOT / "tests" / "django" / "upstream_runner.py", mode, results, *suite.labels],
        cwd=project,
        env=program_environment()
        | {"DJANGO_SETTINGS_MODULE": "upstream_settings", "PYTHONPATH": path, "PYTHONSAFEPATH": "1"},
        capture_output=True,
        text=True,
        timeout=1800,
    )
    assert results.exists(), done.stderr
    passed, failures, transactions = json.loads(results.read_text())
    return set(passed), failures, transactions


def compare(suite: Suite, directory: Path, server: DatabaseServer) -> bool:
    """Run the suite in each mode, print the differences, and return whether each has a reason."""
    settings = f"SERVER = {entry(server, 'upstream')!r}{suite.settings}INSTALLED_APPS += ['raftcoord.django']\n"
    (directory / suite.directory / "upstream_settings.py").write_text(settings)
    theirs, failures, _ = run(suite, directory, "django")
    print(f"{suite.requirement}: {len(theirs)} tests pass with Django's atomic, and {len(failures)} fail", flush=True)
    is_explained = True
    for mode in ("raftcoord", "key and task"):
        ours, failures, transactions = run(suite, directory, mode)
        print(
            f"{suite.requirement}, {mode}: {len(ours & theirs)} of {len(theirs)} pass, in {transactions} transactions"
        )
        for name in sorted(theirs - ours):
            reason = next((reason for pattern, reason in suite.explained.items() if fnmatch(name, pattern)), None)
            print(f"  {name}: {reason or 'UNEXPECTED'}", flush=True)
            if reason is None:
                is_explained = False
                print(*(text[-2000:] for test, text in failures.items() if test.startswith(name)))
        is_explained &= len(ours) >= suite.passed_min and transactions > 0
    return is_explained


def main(names: list[str]) -> int:
    if not set(names) <= SUITES.keys():
        print(f"usage: scripts/django [SUITE ...]\nsuites: {', '.join(SUITES)}", file=sys.stderr)
        return 2
    codes, server = {0}, DatabaseServer("postgresql")
    try:
        server.start()
        for name in names or SUITES:
            with tempfile.TemporaryDirectory() as directory:
                if fetch(SUITES[name], Path(directory)):
                    codes.add(0 if compare(SUITES[name], Path(directory), server) else 1)
                else:
                    print(f"NOT TESTED: pip could not fetch the source distribution of {name}", file=sys.stderr)
                    codes.add(5)
    finally:
        server.stop()
    return 1 if 1 in codes else max(codes)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

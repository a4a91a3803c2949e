"""Runs the previous release's own tests of the public API against this code.

    python -m tests.releases.previous_suite [PYTEST_ARGUMENT ...]

The tests come from git, so a test that was edited to accept a break still fails here.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.releases.sources import LATEST, ROOT

NOT_PUBLIC: Final = {
    "They test the parts of a node, or private helpers.": "api consensus core fuzz internal node rpc storage tls",
    "They test the operator's tools, mostly through private names.": "admin operations processes resolver tools",
    "They test that release's files, figures or test helpers.": "comparison deploy footprint networks repo support",
    "They compare that release with earlier ones.": "releases",
    "It imports the private function that examined stack frames.": "participants/test_reloaders.py",
}
"""The folders and files of ``tests`` that do not run, keyed by the reason."""

DOUBLES: Final = ("tests/node/local_consensus.py",)
"""Helpers that implement a private interface, and therefore come from this release."""

EXCLUDED: Final[dict[str, tuple[str, ...]]] = {
    "They search the source for private names, and mistake raftcoord._internal for one.": (
        "tests/integrations/test_private_names.py::test_private_names_are_listed_and_used_in_one_file",
        "test_private.py::test_private_names_are_listed_and_used_in_one_file",  # in the Django app's suite
    ),
    "They call a method of the private class StoredBranch, which has another parameter.": (
        "tests/steps/test_values.py::test_typed_payload_keeps_its_extra_fields",
        "tests/steps/test_values.py::test_encoding_rejects_oversized_nested_value",
    ),
    "The shell also completes 'leader' and 'follower'.": (
        "tests/cli/test_usage.py::test_shell_completes_nodes_resources_and_drills",
    ),
    "They expect a caller to wait for a lock that its own transaction keeps, which broke programs of 0.5.": (
        "tests/services/test_commit_effects.py::test_lock_is_held_until_caller_ends",
        "tests/services/test_commit_effects.py::test_lock_outlasts_dropped_hooks",
        "tests/services/test_commit_effects.py::test_dependency_lock_is_held_until_caller_ends",
        "tests/services/test_commit_effects.py::test_tasks_of_one_function_share_a_lock",
        "tests/services/test_commit_effects.py::test_django_lock_and_caches_follow_the_callers_commit",
    ),
    "A lock that is acquired again gets a higher token, and accepts other options, as in 0.5.": (
        "tests/services/test_commit_effects.py::test_function_can_acquire_its_lock_again",
        "tests/services/test_commit_effects.py::test_overlapping_lock_keeps_all_earlier_names",
    ),
    "It expects a stopping process to wait for its replacement, which stalled recycled workers.": (
        "tests/services/test_stopping.py::test_last_resolver_warns_if_it_ends_between_two_calls",
    ),
    "They expect silent two-phase listeners, and a keyed session that connects before the function has run.": (
        "tests/differential/test_sqlalchemy.py::test_programs_observe_the_same[psycopg-key]",
        "tests/differential/test_sqlalchemy.py::test_programs_observe_the_same[asyncpg-step]",
        "tests/differential/test_sqlalchemy.py::test_programs_observe_the_same[pymysql-task]",
        "tests/differential/test_sqlalchemy.py::test_programs_observe_the_same[pysqlite-second database]",
    ),
    "It fails if an earlier test has left a prepared branch on the shared server.": (
        "tests/no_nodes/test_switching.py::test_start_names_the_command_that_finishes_prepared_branches[postgresql]",
    ),
}
"""The tests that do not run, keyed by the reason. A correct program that fails is not a valid reason."""


def main() -> int:
    with TemporaryDirectory(prefix="previous-") as directory:
        packed = subprocess.run(["git", "archive", LATEST, ":!raftcoord", ":!cli"], cwd=ROOT, stdout=subprocess.PIPE)
        if packed.returncode:
            sys.exit(f"the previous release is commit {LATEST}, which is not here: git fetch --unshallow")
        subprocess.run(["tar", "-x"], input=packed.stdout, cwd=directory, check=True)
        for package in ("raftcoord", "cli"):
            Path(directory, package).symlink_to(ROOT / package)
        for name in DOUBLES:
            shutil.copy(ROOT / name, Path(directory, name))
        options = [f"--ignore=tests/{name}" for names in NOT_PUBLIC.values() for name in names.split()]
        deselected = shlex.join(f"--deselect={name}" for names in EXCLUDED.values() for name in names)
        os.environ["PYTEST_ADDOPTS"] = f"{os.environ.get('PYTEST_ADDOPTS', '')} {deselected}"  # for nested runs too
        with subprocess.Popen([sys.executable, "-m", "pytest", *options, *sys.argv[1:]], cwd=directory) as pytest:
            try:
                return pytest.wait()
            except KeyboardInterrupt:  # pytest has received it too, and stops its servers
                return pytest.wait()


if __name__ == "__main__":
    sys.exit(main())

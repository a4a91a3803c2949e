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

from tests.releases.commits import LATEST
from tests.releases.sources import ROOT

NOT_PUBLIC: Final = {
    "They test the parts of a node, or private helpers.": "api consensus core fuzz internal node rpc storage tls",
    "They test the operator's tools, mostly through private names.": "admin operations processes resolver tools",
    "They test that release's files, figures or test helpers.": "comparison deploy footprint networks repo support",
    "They compare that release with earlier ones.": "releases",
}
"""The folders and files of ``tests`` that do not run, keyed by the reason."""

DOUBLES: Final = ("tests/node/local_consensus.py", "tests/client/scripted_io.py")
"""Helpers that implement a private interface, and therefore come from this release."""

REPLACED: Final = (
    "tests/consensus/cluster.py",
    "tests/participants/test_error_causes.py",
    "tests/participants/test_second_phase.py",
    "tests/participants/test_slow_calls.py",
    "tests/participants/test_standby.py",
    "tests/participants/test_worker.py",
    "tests/steps/test_silent_connections.py",
)
"""Files that used a private name which no longer exists. They come from this release too."""

EXCLUDED: Final[dict[str, tuple[str, ...]]] = {
    "It expects requests to share a transaction in SQLite or MariaDB, which now needs share_transactions.": (
        "tests/participants/test_database.py::test_batch_commits_once_and_isolates_requests",
        *(
            f"tests/differential/test_participants.py::test_votes_and_rows_equal_those_of_plain_transactions[{case}-"
            for case in ("mariadb-HistoryByTransaction", "sqlite-DeferredKeyOfLaterRequest")
        ),
    ),
    "It compares the comments that `init` writes with that release's cluster.yaml.": (
        "tests/cli/test_init.py::test_repository_cluster_yaml_matches_template",
    ),
    "It expects an empty column in raftcoord's private table, where a finished branch now keeps a random mark.": (
        "tests/participants/test_bound_values.py::test_program_settings_do_not_affect_rows",
    ),
    "It expects more round trips than a branch now takes.": tuple(
        f"tests/participants/test_groups.py::test_round_trips_on_the_wire[{case}]"
        for case in ("mariadb-1-14", "mysql-1-18")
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
        for name in (*DOUBLES, *REPLACED):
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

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

REPLACED: Final[tuple[str, ...]] = ("tests/steps/test_connection_budget.py",)
"""Files that used a private name which no longer exists. They come from this release too."""

EXCLUDED: Final[dict[str, tuple[str, ...]]] = {
    "It expects an exact log, but a participant's start now warns that the test's server does not sync its commits.": (
        *(
            f"tests/participants/{test}[{server}"
            for test in (
                "test_clusters.py::test_unserved_cluster_branches_are_reported",
                "test_database.py::test_exception_votes_no_and_rolls_back",
                "test_sharing.py::test_expired_requests_name_an_undeclared_attribute_once",
            )
            for server in ("postgresql", "mariadb")
        ),
        "tests/participants/test_hosted.py::test_new_tables_are_closed_to_anonymous_visitors",
        "tests/participants/test_hosted.py::test_advice_closes_open_tables",
    ),
    "It expects asynchronous or scoped sessions to be refused.": tuple(
        f"tests/participants/orm/test_adapters.py::test_unsupported_sessions_are_refused_at_the_start[{case}]"
        for case in ("async", "flask")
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

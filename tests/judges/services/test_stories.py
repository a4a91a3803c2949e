"""The fixed stories and those of one seed. They run in another process, because they configure Django."""

import subprocess
import sys

import pytest

from tests.databases.connections import nightly
from tests.support.paths import ROOT, program_environment

_ON_SQLITE = ("tree", "abort", "duplicate-without-writes", "duplicate-after-commit", "service-crash")


@pytest.mark.cluster
@pytest.mark.slow("plays about 40 stories")
@pytest.mark.parametrize("database", ["postgresql", "sqlite", *nightly("mariadb"), *nightly("mysql")])
def test_databases_contain_exactly_the_committed_work(database: str, request: pytest.FixtureRequest) -> None:
    command = [sys.executable, "-m", "tests.judges.services", database]
    if database == "sqlite":
        command += ["--count", "2", "--examples", *_ON_SQLITE]
    else:
        server = request.getfixturevalue(database)
        command += ["--server", str(server.port), str(server.directory)]
    done = subprocess.run(command, cwd=ROOT, env=program_environment(), capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stderr + done.stdout, pytrace=False)

"""The stories of one seed, for each kind of database. They run in another process, because they configure Django."""

import subprocess
import sys

import pytest

from tests.databases.connections import nightly
from tests.support.paths import ROOT, program_environment


@pytest.mark.slow("plays up to 90 stories")
@pytest.mark.parametrize("database", ["postgresql", "mariadb", "sqlite", *nightly("mysql")])
def test_each_effect_is_committed_undone_or_reported(database: str, request: pytest.FixtureRequest) -> None:
    command = [sys.executable, "-m", "tests.judges.steps", database]
    if database in ("mariadb", "sqlite"):  # all examples, and one story for each entry point; scripts/nightly has more
        command += ["--count", "1"]
    play(command, database, request)


@pytest.mark.slow("plays up to 90 stories")
@pytest.mark.parametrize(
    ("database", "options"),
    [
        ("postgresql", ("--count=1", "--entry=client-decorator-async", "--entry=django-decorator")),
        *(pytest.param(each, (), marks=pytest.mark.nightly) for each in ("postgresql", "sqlite")),
    ],
)
def test_rules_hold_without_nodes(database: str, options: tuple[str, ...], request: pytest.FixtureRequest) -> None:
    play([sys.executable, "-m", "tests.judges.steps", database, "--no-nodes", *options], database, request)


def play(command: list[str], database: str, request: pytest.FixtureRequest) -> None:
    if database != "sqlite":
        server = request.getfixturevalue(database)
        command += ["--server", str(server.port), str(server.directory)]
    done = subprocess.run(command, cwd=ROOT, env=program_environment(), capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.fail(done.stderr + done.stdout, pytrace=False)

"""Runs django_cases.py on each database."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.databases.banks import new_database
from tests.participants.sql.orm.services import SETUP
from tests.support.paths import ROOT, program_environment

NIGHTLY = pytest.mark.nightly


@pytest.mark.slow("it runs another pytest")
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("kind", "variant"),
    [
        *((kind, "") for kind in ("sqlite", "postgresql", "mariadb")),
        *(pytest.param("postgresql", each, marks=NIGHTLY) for each in ("psycopg2", "pool")),
        *(pytest.param("mysql", each, marks=NIGHTLY) for each in ("", "mysql-connector-pure")),
    ],
)
def test_writes_commit_with_the_branch_or_not_at_all(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, variant: str
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    if kind != "sqlite":
        url = request.getfixturevalue(kind).create_database(new_database())
    environment = program_environment() | {SETUP: json.dumps(["django", url, variant])}
    options = ["--noconftest", "-o", "addopts=", "-p", "no:django", "-p", "no:cacheprovider", "--tb=short"]
    command = [sys.executable, "-m", "pytest", *options, "tests/participants/django/django_cases.py"]
    assert subprocess.run(command, cwd=ROOT, env=environment, check=False).returncode == 0

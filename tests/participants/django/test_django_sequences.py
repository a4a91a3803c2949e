"""Runs django_sequences.py on each database."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.databases.banks import new_database
from tests.support.paths import ROOT, program_environment

NIGHTLY = pytest.mark.nightly


@pytest.mark.slow("it starts another program")
@pytest.mark.real_start
@pytest.mark.parametrize(
    ("kind", "engine", "count"),
    [
        *((kind, "", 3) for kind in ("sqlite", "postgresql", "mariadb")),
        *(pytest.param(kind, "", 40, marks=NIGHTLY) for kind in ("sqlite", "postgresql", "mariadb", "mysql")),
        pytest.param("mysql", "mysql.connector.django", 5, marks=NIGHTLY),
    ],
)
def test_requests_in_a_row_behave_as_atomic_blocks(
    request: pytest.FixtureRequest, tmp_path: Path, kind: str, engine: str, count: int
) -> None:
    url = f"sqlite:///{tmp_path}/shop.db"
    if kind != "sqlite":
        url = request.getfixturevalue(kind).create_database(new_database())
    command = [sys.executable, "-m", "tests.participants.django.django_sequences", url, "0", str(count), engine]
    done = subprocess.run(command, cwd=ROOT, env=program_environment(), capture_output=True, text=True, check=False)
    assert done.stdout.endswith(f"0 of {count} sequences differ\n"), done.stdout + done.stderr
    assert done.returncode == 0, done.stdout

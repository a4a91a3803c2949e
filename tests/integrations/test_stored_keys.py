"""A repeated Django or FastAPI request gets its stored response, in each stored form of a key.

stored_keys/ holds the tables that keyed_site.py left when it ran on the commit in the file's name. In
df398f54-version-1.sql, that commit's migration did not run.
"""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import ROOT, unpack

pytestmark = pytest.mark.slow("it starts Django processes")

HERE = Path(__file__).parent


def query(file: Path, sql: str) -> list[Any]:
    with closing(sqlite3.connect(file)) as connection:
        return connection.execute(sql).fetchall()


def restore(name: str, directory: Path) -> Path:
    file = directory / f"{name}.db"
    with closing(sqlite3.connect(file)) as connection:
        connection.executescript((HERE / "stored_keys" / f"{name}.sql").read_text())
        connection.executescript(f"UPDATE rc_keys SET due_ms = {2**60}")
    return file


def run_site(file: Path, *texts: str, source: Path = ROOT) -> list[dict[str, str]]:
    command = [sys.executable, "-P", str(HERE / "keyed_site.py"), str(file), *texts]
    env = {**os.environ, "PYTHONPATH": f"{source}{os.pathsep}{source / 'cli'}"}
    output = subprocess.run(command, env=env, stdout=subprocess.PIPE, text=True, check=True).stdout
    return [json.loads(line) for line in output.splitlines()]


@pytest.mark.parametrize(
    ("name", "refused"),
    [
        ("6362dbdb", {"django-api-key", "fastapi-api-key"}),  # these rows do not identify their callers
        ("df398f54-version-1", set()),
        ("df398f54", set()),
    ],
)
def test_stored_key_replays_only_its_own_request(tmp_path: Path, name: str, refused: set[str]) -> None:
    file = restore(name, tmp_path)
    keys = [key for (key,) in query(file, "SELECT request_key FROM rc_keys")]
    same, other = run_site(file, "tea", "ale")
    assert same == {key: "422" if key in refused else "replayed" for key in keys}
    assert other == dict.fromkeys(keys, "422")


def test_new_scope_does_not_run_request_without_operation_again(tmp_path: Path) -> None:
    (responses,) = run_site(restore("6362dbdb", tmp_path), "tea+scope")
    assert responses["django-partner"] == "422"


def test_new_keys_have_one_unchanged_hash_that_previous_release_replays(tmp_path: Path) -> None:
    (file := tmp_path / "new.db").touch()
    (responses,) = run_site(file, "tea")
    refused = {"django-anonymous", "rest-anonymous", "outside-anonymous", "django-api-key"}  # these need a UUID
    assert responses == {key: "400" if key in refused else "ran" for key in responses}
    hashes = "SELECT request_key, scope, operation FROM rc_keys ORDER BY request_key"
    recorded = query(restore("df398f54", tmp_path), hashes)
    assert query(file, hashes) == [row for row in recorded if row[0] not in refused]
    assert query(file, "SELECT request_key FROM rc_keys WHERE operation <> 'HTTP request ' || fingerprint") == []
    same, other = run_site(file, "tea", "ale", source=unpack(PREVIOUS_RELEASE, tmp_path, "cli"))
    assert same == {key: "400" if key in refused else "replayed" for key in responses}
    assert other == {key: "400" if key in refused else "422" for key in responses}

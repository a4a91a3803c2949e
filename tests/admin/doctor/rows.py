"""Helpers for finding report rows and running SQL programs without a database."""

import json
from collections.abc import Iterable
from typing import Any

from click.testing import CliRunner

from raftcoord import testing
from raftcoord.admin.doctor.findings import Row, Severity
from raftcoord.databases.protocols import Result, SqlError, SqlProgram
from raftcoord_cli.main import main


def run_doctor(*options: str) -> tuple[int, list[dict[str, Any]]]:
    """Run the command on a new, healthy cluster, and return its exit code and rows."""
    with testing.cluster() as cluster, cluster.client() as client:
        client.cluster_id(timeout=60)  # waits for the leader
        result = CliRunner().invoke(main, ["doctor", *options, "-c", str(cluster.config.path), "-o", "json"])
    return result.exit_code, json.loads(result.stdout)["rows"]


def having(rows: Iterable[Row], *parts: str) -> Row:
    """Return the only row whose text has all of ``parts``."""
    rows = list(rows)
    found = [row for row in rows if all(part in " | ".join([row.subject, row.check, row.what]) for part in parts)]
    assert len(found) == 1, (parts, rows)
    return found[0]


def lacking(rows: Iterable[Row], *parts: str) -> None:
    """Assert that no row's text has any of ``parts``."""
    found = [row for row in rows if any(part in " | ".join([row.subject, row.check, row.what]) for part in parts)]
    assert not found, found


def troubles(rows: Iterable[Row]) -> list[Row]:
    """Return the warnings and errors."""
    return [row for row in rows if row.verdict > Severity.NOTE]


def run[T](steps: SqlProgram[T], replies: dict[str, list[tuple[Any, ...]] | SqlError]) -> T:
    """Run ``steps``. Each statement gets the first of ``replies`` whose key it contains, or no rows."""
    try:
        statement = next(steps)
        while True:
            reply = next((found for part, found in replies.items() if part in statement.sql), [])
            failed = isinstance(reply, SqlError)
            statement = steps.throw(reply) if failed else steps.send(Result(reply, None, len(reply)))
    except StopIteration as stop:
        result: T = stop.value
        return result

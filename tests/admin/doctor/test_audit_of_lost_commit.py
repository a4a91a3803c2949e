"""The audit finds a lost commit if it has the URL of the participant's database."""

import json
import sqlite3
from contextlib import closing
from typing import Any

import pytest
from click.testing import CliRunner

from raftcoord import testing
from raftcoord.participants.steps import DatabaseStep
from raftcoord_cli.main import main
from tests.support.new_process import NewProcess


class EmptyStep(DatabaseStep):
    def do(self, connection: Any, payload: Any) -> None:
        pass

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        pass


def audit_lost_commit(options: list[str]) -> list[int]:
    """Return the exit code and the number of contradictions."""
    with testing.cluster() as cluster:
        cluster.serve(EmptyStep("bank", "sqlite:///bank.db"), "bank")
        assert cluster.client().submit({"bank": {}}, wait="completed", timeout=60)
        with closing(sqlite3.connect("bank.db", timeout=60)) as database, database:
            database.execute("DELETE FROM raftcoord_branches")
        done = CliRunner().invoke(main, ["doctor", "--audit", *options, "-c", str(cluster.config.path), "-o", "json"])
    return [done.exit_code, json.loads(done.stdout.splitlines()[-1])["contradictions"]]


@pytest.mark.nightly
def test_only_an_audit_with_a_participants_url_finds_a_lost_commit(in_new_process: NewProcess) -> None:
    assert in_new_process(audit_lost_commit, ["--participant=bank=sqlite:///bank.db"]) == [6, 1]
    assert in_new_process(audit_lost_commit, []) == [2, 0]

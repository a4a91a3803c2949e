"""``bench services``."""

import json

import pytest
from click.testing import CliRunner

from raftcoord.tools.bench import services
from raftcoord_cli.main import main

COMMAND = ["bench", "services", "--workers", "4", "--seconds", "0.5", "--nodes", "1"]

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, pytest.mark.usefixtures("postgresql")]


def test_no_checkout_fails_with_more_buyers_than_workers() -> None:
    done = CliRunner().invoke(main, [*COMMAND, "-o", "json"])
    assert done.exit_code == 0, done.output
    results = json.loads(done.stdout)["results"]
    assert [(each["case"], each["failed"]) for each in results] == [("distinct rows", 0), ("one hot row", 0)]
    assert all(each["ratio"] > 0 for each in results)


def test_audit_detects_missing_update(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services, "ITEMS", -1)  # the tables have no items
    done = CliRunner().invoke(main, COMMAND)
    assert (done.exit_code, "the databases differ" in done.output) == (1, True), done.output

"""`raftcoord bench transfer --database` on real databases."""

import json
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord.tools.bench import participants
from raftcoord_cli.main import main


def run(line: str) -> Result:
    return CliRunner().invoke(main, f"bench transfer --nodes 1 --in-flight 2 --seconds 0.1 {line}")


@pytest.mark.parametrize("database", ["sqlite", pytest.param("mariadb", marks=pytest.mark.slow("it starts a server"))])
def test_participants_are_compared_with_plain_sql(database: str) -> None:
    result = run(f"--database {database} --accounts 3")
    assert result.exit_code == 0, result.output
    (row,) = [line.replace(",", "").split() for line in result.stdout.splitlines() if line.startswith(f"{database} ")]
    assert min(map(float, row[1:4])) > 0


@pytest.mark.nightly
def test_round_trip_delays_both_variants_with_several_instances() -> None:
    result = run("--database postgresql --instances 2 --concurrency 2 --round-trip 10 --tls -ojson")
    assert result.exit_code == 0, result.output
    (found,) = json.loads(result.stdout)["results"]
    assert all(found[kind]["latency_ms_p50"] >= 20 for kind in ("plain", "coordinated"))
    assert sys.platform != "linux" or found["peak_resident_bytes"] > 10**7


@pytest.mark.nightly
def test_audit_detects_wrong_sums(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # a failed benchmark keeps its logs
    monkeypatch.setattr(participants, "AMOUNTS", {"payer": -1, "payee": 2})  # the plain process still adds 1
    monkeypatch.setattr(participants, "_TIMEOUT_S", 10)
    result = run("--database sqlite --accounts 3")
    assert (result.exit_code, "the accounts still differ" in result.output) == (1, True), result.output


@pytest.mark.parametrize(
    ("line", "message"),
    [
        *((f"--{name} 1", "need --database") for name in ("instances", "concurrency", "accounts", "round-trip")),
        ("--database sqlite --round-trip 1", "needs a database server"),
        ("--database sqlite --instances 8 --concurrency 8", "at most 60"),
        ("--no-share-transactions", "need --database"),
        ("--database sqlite --share-transactions --concurrency 2", "needs --concurrency 1"),
    ],
)
def test_unusable_options_are_refused(line: str, message: str) -> None:
    result = run(line)
    assert (result.exit_code, message in result.output) == (2, True), result.output

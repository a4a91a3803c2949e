"""`raftcoord bench orders` and `bench tasks` on real databases."""

import json

import pytest
from click.testing import CliRunner, Result

from raftcoord_cli.main import main

NIGHTLY = [pytest.param(name, marks=pytest.mark.nightly) for name in ("postgresql", "mariadb", "mysql")]


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["bench", *arguments], prog_name="raftcoord")


@pytest.mark.parametrize("database", ["sqlite", *NIGHTLY])
def test_orders_are_compared_with_plain_sql(database: str) -> None:
    result = run("orders", "--database", database, "--workers", "1", "--provider", "20", "--seconds", "0.1", "-ojson")
    assert result.exit_code == 0, result.output
    (found,) = json.loads(result.stdout)["results"]
    assert (found["database"], found["failed"], found["refunds"]) == (database, 0, 0)
    assert all(0 < found[kind]["rate_per_s"] <= 50 for kind in ("plain", "coordinated"))


@pytest.mark.nightly
@pytest.mark.parametrize("database", ["sqlite", *NIGHTLY])
def test_tasks_are_compared_with_a_plain_loop(database: str) -> None:
    result = run("tasks", "--database", database, "--backlog", "1k", "--pairs", "1", "--seconds", "0.1")
    assert result.exit_code == 0, result.output
    (row,) = [line for line in result.stdout.splitlines() if line.startswith(f"{database} ")]
    name, backlog, *rates = row.replace(",", "").split()[:4]
    assert (name, backlog) == (database, "1000")
    assert min(map(int, rates)) > 0


@pytest.mark.parametrize(
    "line", ["tasks --backlog 5", "tasks --backlog 2M", "orders --provider 9000", "tasks --round-trip 21"]
)
def test_option_out_of_range_is_refused(line: str) -> None:
    result = run(*line.split())
    assert result.exit_code != 0
    assert f"{line.split()[1]} must be from" in result.output


@pytest.mark.nightly
def test_round_trip_option_delays_plain_and_coordinated_orders() -> None:
    """Only lower bounds are checked, which hold on a machine of any speed."""
    result = run("orders", "--round-trip", "10", "--workers", "1", "--seconds", "0.1", "-ojson")
    assert result.exit_code == 0, result.output
    (found,) = json.loads(result.stdout)["results"]
    assert found["round_trip_ms"] >= 10
    assert all(found[kind]["latency_ms_p50"] >= 50 for kind in ("plain", "coordinated"))


@pytest.mark.parametrize("line", ["orders --database sqlite", "tasks --database sqlite", "decide", "outbox"])
def test_round_trip_option_is_refused_where_it_has_no_effect(line: str) -> None:
    result = run(*line.split(), "--round-trip", "1")
    assert result.exit_code == 2
    assert "--round-trip" in result.output

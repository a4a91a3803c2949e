"""``bench databases`` measures both variants and checks its counts against the databases."""

import contextlib
import json
import math
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord.databases.database import ServerNotInstalled
from raftcoord.databases.protocols import Statement
from raftcoord.errors import ConfigError, RaftcoordError
from raftcoord.tools.bench import databases as bench_databases
from raftcoord.tools.bench.databases import Bank, Comparison
from raftcoord.tools.bench.measurement import BenchOptions, BenchReport
from raftcoord.tools.bench.rounds import Throughput
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId


@pytest.fixture
def temp(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Put throwaway clusters in ``tmp_path``, so that tests can check for leftovers."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


@pytest.fixture(scope="module")
def bank() -> Iterator[Bank]:
    with contextlib.ExitStack() as stack:
        yield Bank(stack, "postgresql", "first")


@pytest.mark.nightly
@pytest.mark.cluster
def test_benchmark_measures_both_variants_and_cleans_up(temp: Path) -> None:
    results: list[Comparison] = []
    options = BenchOptions(pairs=("mixed",), workers=(1, 3), seconds=0.3, processes=2, nodes=1)
    report = bench_databases.bench_databases(options, results.append)
    assert report.results == tuple(results)
    assert [(each.pair, each.workers, each.processes) for each in results] == [("mixed", 1, 1), ("mixed", 3, 2)]
    for each in results:
        assert min(each.plain.transfers, each.coordinated.transfers) > 0
        assert each.ratio_min <= each.ratio_max
        assert each.ratio == pytest.approx(each.coordinated.rate_per_s / each.plain.rate_per_s)
        if sys.platform == "linux":
            assert each.plain.cpu_us_per_operation.keys() == {"clients", "databases"}
            assert each.coordinated.cpu_us_per_operation.keys() == {"clients", "databases", "nodes"}
            assert each.ratio_without_nodes > 0
    assert list(temp.iterdir()) == []


GID = f"rc1.00000000000000aa.{TxId.new()}.first"


@pytest.mark.parametrize(
    ("spoil", "undo"),
    [
        (
            ["UPDATE accounts SET cents = cents + 1 WHERE account = '7'"],
            "UPDATE accounts SET cents = cents - 1 WHERE account = '7'",
        ),
        (["INSERT INTO payments VALUES (1, 'nobody', 'first', '7', 1)"], "DELETE FROM payments"),
        (["BEGIN", "DELETE FROM payments", f"PREPARE TRANSACTION '{GID}'"], f"ROLLBACK PREPARED '{GID}'"),
    ],
    ids=["money without a payment", "a payment without money", "a branch left prepared"],
)
def test_inconsistent_books_raise_error(bank: Bank, spoil: list[str], undo: str) -> None:
    assert bank.audit_payments() == (0, 0)
    with bank.banks.autocommit_session() as session:
        for sql in spoil:
            session.execute(Statement(sql, outside=True))
        with pytest.raises(RaftcoordError, match="the payments total"):
            bank.audit_payments()
        session.execute(Statement(undo, outside=True))


@pytest.mark.nightly
@pytest.mark.cluster
def test_failed_transfer_aborts_benchmark(
    postgresql: DatabaseServer, temp: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench_databases, "_OPENING_CENTS", 2**63 - 1)
    with pytest.raises(RaftcoordError, match="a transfer failed: NumericValueOutOfRange"):
        bench_databases.bench_databases(BenchOptions(pairs=("postgresql",), workers=(1,), seconds=0.1, nodes=1))


def test_missing_server_error_gives_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def absent(self: DatabaseServer, kind: str, **_: Any) -> None:
        raise ServerNotInstalled("no PostgreSQL server is installed (apt-get install postgresql)")

    monkeypatch.setattr(DatabaseServer, "__init__", absent)
    with pytest.raises(ConfigError, match=r"apt-get install postgresql.*--pairs"):
        Bank(contextlib.ExitStack(), "postgresql", "first")


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        ({"workers": (1,)}, {"workers": (1, 0)}),
        ({"workers": (60,)}, {"workers": (61,)}),
        ({"workers": (1, 2)}, {"workers": ()}),
        ({"pairs": ("mixed",)}, {"pairs": ("mixed", "oracle")}),
        ({"pairs": ("mariadb",)}, {"pairs": ()}),
        ({"seconds": 0.1}, {"seconds": 0.09}),
        ({"seconds": 3600.0}, {"seconds": 3601.0}),
        ({"processes": 60}, {"processes": 61}),
        ({"nodes": 5}, {"nodes": 6}),
    ],
)
def test_options_enforce_bounds(good: dict[str, Any], bad: dict[str, Any]) -> None:
    BenchOptions(**good)
    with pytest.raises(ConfigError, match=r"must be|; use "):
        BenchOptions(**bad)


def test_report_serializes_nan_as_null() -> None:
    rate = Throughput(0, 1.0, 0.0, math.nan, math.nan)
    report = BenchReport("databases", 3, (Comparison("mixed", 8, 2, rate, rate, math.nan, math.nan, math.nan),))
    (written,) = json.loads(json.dumps(report.to_json(), allow_nan=False))["results"]
    assert (written["pair"], written["workers"], written["ratio"]) == ("mixed", 8, None)
    assert written["plain"]["latency_ms_p99"] is None
    assert written["ratio_without_nodes"] is None

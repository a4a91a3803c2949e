"""scripts/dbos runs every case with both products, and its audit detects wrong books."""

import subprocess
import sys

import psycopg
import pytest

from raftcoord.tools.database_servers import DatabaseServer
from tests.judges.comparison.books import CASES, audit, create_tables
from tests.support.paths import ROOT

pytestmark = pytest.mark.nightly


@pytest.mark.cluster
def test_every_case_is_measured_with_both_products() -> None:
    command = [
        sys.executable,
        "-m",
        "tests.judges.comparison.measure",
        "--turns",
        "1",
        "--seconds",
        "0.2",
        "--clients",
        "2",
    ]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=500, check=False)
    if done.returncode == 5:
        pytest.skip(done.stderr.strip().splitlines()[-1])
    assert done.returncode == 0, done.stderr
    assert "fsync on" in done.stdout
    rows = {(words[0], words[2].rstrip(",")) for words in map(str.split, done.stdout.splitlines()) if len(words) > 2}
    assert rows >= {(case, product) for case in CASES for product in ("DBOS", "raftcoord")}


def test_audit_detects_each_difference(own_postgresql: DatabaseServer) -> None:
    create_tables(url := own_postgresql.create_database("comparison"))
    records = {"accepted": ["order"], "charges": ["kept", "refunded"], "refunds": ["refunded"], "mails": ["order"]}
    with psycopg.connect(url, autocommit=True) as db:
        db.execute("INSERT INTO entries VALUES ('order', 1, -1, 'kept')")
        assert audit(CASES["orders"], [url], records) == ["the amounts differ from the entries"]
        db.execute("UPDATE stock SET amount = amount - 1 WHERE id = 1")
    assert not audit(CASES["orders"], [url], records)
    for name, values in records.items():
        assert audit(CASES["orders"], [url], {**records, name: []}), f"missing {name}"
        assert audit(CASES["orders"], [url], {**records, name: values * 2}), f"duplicate {name}"

"""One Client is shared by 32 threads on a Python without the global interpreter lock."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import testing
from tests.participants.manual.transfers import Bank, query
from tests.support.paths import program_environment
from tests.support.until import until

PYTHON = Path(sys.prefix, "python-freethreading/bin/python")
"""scripts/nightly installs it from conda-forge."""
THREADS = 32
SUBMITS = THREADS * 50

PROGRAM = f"""
import json, sys, time
from concurrent.futures import ThreadPoolExecutor
import raftcoord

def submit(number):
    options = [
        dict(),
        dict(attempts=5),
        dict(key=str(number), created_ms=int(time.time() * 1000)),
        dict(locks=[f"lock-{{number % 8}}"]),
    ]
    branches = dict(bank=number, absent=0) if number % 40 == 0 else dict(bank=number)
    outcome = client.submit(branches, timeout=60, **options[number % 4])
    return str(outcome.txid), outcome.committed

with raftcoord.Client.from_config(raftcoord.Config.load(sys.argv[1])) as client, ThreadPoolExecutor({THREADS}) as pool:
    outcomes = list(pool.map(submit, range({SUBMITS})))
assert not sys._is_gil_enabled()
print(json.dumps(outcomes))
"""


@pytest.mark.nightly
@pytest.mark.real_start
def test_each_thread_gets_its_own_outcomes(tmp_path: Path) -> None:
    if not PYTHON.exists():
        pytest.skip("NOT TESTED: free-threaded Python: it is not installed")
    url = f"sqlite:///{tmp_path}/bank.db"
    with testing.cluster() as cluster:
        cluster.serve(Bank("bank", url), "bank")
        command = [PYTHON, "-c", PROGRAM, str(cluster.config.path)]
        outcomes = json.loads(subprocess.check_output(command, env=program_environment(), timeout=300))
        assert len({txid for txid, _ in outcomes}) == SUBMITS
        committed = [number for number, (_, is_committed) in enumerate(outcomes) if is_committed]
        assert committed == [number for number in range(SUBMITS) if number % 40]
        until(lambda: sorted(query(url, "SELECT amount FROM bookings")) == committed, "the bookings")

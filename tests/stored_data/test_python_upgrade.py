"""Keys and jobs that Python 3.11 has stored work under the Python that runs the tests."""

import subprocess
import sys
from collections import Counter
from pathlib import Path

from tests.support.paths import program_environment


def test_jobs_run_with_their_own_account_or_wait_with_reason(tmp_path: Path) -> None:
    lines = subprocess.check_output(
        [sys.executable, "-m", "tests.stored_data.jobs_of_a_python", str(tmp_path / "orders.db")],
        input=Path(__file__).with_name("jobs-of-python-3.11.sql").read_text(),
        env=program_environment() | {"RAFTCOORD_URL": "none"},
        cwd=tmp_path,
        text=True,
        timeout=60,
    ).splitlines()
    left = [line for line in lines if line.startswith("left") and "job retry ID --by-name" in line]
    shared_names = ["bill", "charge", "closure", "lambda", "twin"]
    assert Counter(line.split()[1] for line in left) == dict.fromkeys(shared_names, 2)
    assert Counter(line for line in lines if line not in left) == {"ran ann ann": 3, "ran bob bob": 2}

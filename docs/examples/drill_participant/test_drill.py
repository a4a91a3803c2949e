"""Kill leaders and participants under load, and check the participants' data: pytest -s test_drill.py."""

import subprocess
import sys
from pathlib import Path

RAFTCOORD = Path(sys.executable).with_name("raftcoord")
WORKLOAD = Path(__file__).with_name("drill.py")


def test_invariant_survives_kills():
    drills = ["kill-leader", "kill-participant"]
    subprocess.run([RAFTCOORD, "drill", "run", *drills, "--workload", WORKLOAD, "--rounds", "2"], check=True)

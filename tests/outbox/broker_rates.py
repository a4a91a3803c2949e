"""Runs ``raftcoord bench outbox`` with a temporary server of each broker. Other options are passed on.

python -m tests.outbox.broker_rates [--broker Kafka] --messages 20k --messages 200k
"""

import argparse
import subprocess
import tempfile
from pathlib import Path

from tests.outbox.brokers import BROKERS, running
from tests.support.kill_harness import RAFTCOORD

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--broker", choices=[kind.name for kind in BROKERS], action="append")
    given, others = parser.parse_known_args()
    for kind in BROKERS:
        if given.broker and kind.name not in given.broker:
            continue
        if missing := kind.missing():
            print(f"NOT TESTED: {kind.name}: {missing} is not installed")
            continue
        with tempfile.TemporaryDirectory() as made, running(kind, Path(made)) as broker:
            target = broker.url.partition("#")[0].removesuffix(f"/{broker.topic}")
            subprocess.run([RAFTCOORD, "bench", "outbox", "--to", target, *others], check=True)

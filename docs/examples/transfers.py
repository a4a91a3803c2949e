"""1,000 transfers from bank-a to bank-b, 64 at a time.

RAFTCOORD_CONFIG=cluster.yaml python transfers.py [ACCOUNTS]
"""

import sys
import time

from raftcoord import Client

accounts = int(sys.argv[1]) if len(sys.argv) > 1 else 50


def transfer(number: int) -> dict[str, object]:
    key = f"customer-{number % accounts}"
    return {
        "bank-a": [{"op": "add", "key": key, "amount": -1, "min": 0}],
        "bank-b": [{"op": "add", "key": key, "amount": 1}],
    }


with Client.from_env() as client:
    began = time.monotonic()
    committed = sum(map(bool, client.submit_many(map(transfer, range(1000)), concurrency=64, timeout=60)))
    print(f"{committed} of 1000 committed in {time.monotonic() - began:.1f} s")

"""A program that is paused while it holds a lock, and continues when another program has it. See docs/guides/locks.md.

python late.py cluster.yaml [fenced]
"""

import os
import signal
import sys

import raftcoord

with raftcoord.Client.from_config(sys.argv[1]) as client, client.lock("alice", ttl=1) as lock:
    operations = [{"op": "set", "key": "alice", "amount": 101}]
    if "fenced" in sys.argv:
        operations.insert(0, {"op": "fence", "key": "alice", "token": lock.token})
    print("holds the lock, and stands still", flush=True)
    os.kill(
        os.getpid(), signal.SIGSTOP
    )  # a virtual machine that is moved, a laptop that sleeps, a page that is swapped in
    print(client.submit({"bank": operations}), flush=True)

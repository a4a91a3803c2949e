"""A program that is paused while it holds a lock, and continues when another program has it. See docs/guides/locks.md.

RAFTCOORD_CONFIG=cluster.yaml python late.py [fenced]
"""

import os
import signal
import sys

import raftcoord

with raftcoord.Client.from_env() as client, client.lock("alice", ttl=1) as lock:
    operations = [{"op": "set", "key": "alice", "amount": 101}]
    if "fenced" in sys.argv:
        operations.insert(0, {"op": "fence", "key": "alice", "token": lock.token})
    print("holds the lock, and stands still", flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)  # like a virtual machine that is paused
    print(client.submit({"bank": operations}), flush=True)

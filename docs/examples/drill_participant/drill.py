"""A workload for two accounts: raftcoord drill run kill-leader kill-participant --workload drill.py."""

import random
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

PROGRAM = Path(__file__).with_name("account.py")
# Each command serves the participant of that name. It runs in an empty directory, with RAFTCOORD_CONFIG set.
COMMANDS = {name: [sys.executable, PROGRAM, name] for name in ("alice", "bob")}


def make_payloads():
    """Return one request. One participant must refuse some requests, so that the other runs `cancel`."""
    payer, payee = random.sample(list(COMMANDS), 2)
    cents = random.randint(1, 50)
    if random.random() < 0.3:
        return {payer: -cents, payee: -1_000_000}
    return {payer: -cents, payee: cents}


def check_invariant(committed):
    """Compare the participants' data with the payloads of the committed requests."""
    for name in COMMANDS:
        with closing(sqlite3.connect(f"{name}.db")) as db:
            (balance,) = db.execute("SELECT cents FROM account").fetchone()
        expected = 1000 + sum(payloads[name] for payloads in committed)
        assert balance == expected, f"{name} has {balance} cents instead of {expected}"

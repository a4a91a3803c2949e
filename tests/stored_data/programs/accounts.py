"""Leaves a committed, an aborted and two prepared branches in an accounts file, and prints their txids."""

import json
import os
import time
from contextlib import closing

from raftcoord import TxId
from raftcoord.participants.sqlite import SqliteParticipant

BRANCHES = ("committed", "aborted", "commits", "aborts")
"""Each branch takes 10 from the account with its name."""


def main(file: str) -> None:
    txids = {name: TxId.new(time.time_ns() // 1_000_000, os.urandom(10)) for name in BRANCHES}
    with closing(SqliteParticipant(file)) as bank:
        bank.open_accounts(dict.fromkeys(BRANCHES, 100))
        bank.join("00c1a5be77f0d2e4")
        for name, txid in txids.items():
            bank.prepare(txid, [{"op": "add", "key": name, "amount": -10, "min": 0}])
        bank.commit(txids["committed"])
        bank.abort(txids["aborted"])
    print(json.dumps({name: str(txid) for name, txid in txids.items()}))

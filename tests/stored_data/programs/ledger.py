"""Commits one transaction and aborts another, with the accounts file ``bank-a.db`` as the participant."""

import json
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant


def submit(amount: int) -> str:
    """Return the outcome as JSON."""
    request = {"branches": {"bank-a": [{"op": "add", "key": "alice", "amount": amount, "min": 0}]}}
    command = [sys.executable, "-P", "-c", "from raftcoord_cli.main import main; main()", "submit", "-", "-o", "json"]
    return subprocess.run(command, input=json.dumps(request), stdout=subprocess.PIPE, text=True, check=False).stdout


def main() -> None:
    config = Config.load("cluster.yaml")
    with closing(SqliteParticipant("bank-a.db")) as bank, Client.from_config(config) as client:
        bank.open_accounts({"alice": 100})
        stop = serve_in_thread(bank, "bank-a", config)
        while not client.admin.participants():
            time.sleep(0.1)
        Path("aborted.json").write_text(submit(-1000))
        Path("committed.json").write_text(submit(-10))
        while client.admin.transactions("open"):
            time.sleep(0.1)
        stop()

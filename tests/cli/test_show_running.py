"""`raftcoord txn show` for a transaction that is still running."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Client, TxId
from raftcoord.config import Config
from tests.support.shell import Shell
from tests.support.until import until

pytestmark = pytest.mark.cluster


def test_running_transaction_shows_progress_and_no_decision(config: Config, client: Client) -> None:
    txid = TxId.new()
    with ThreadPoolExecutor(1) as thread, client.lock("shown-seat"):
        thread.submit(client.submit, {"seats": 1}, txid=txid, locks=["shown-seat"], timeout=60)
        try:
            until(lambda: client.show(txid), "the node runs the transaction")
            shown = Shell(config).run("txn", "show", str(txid)).stdout
        finally:
            client.resolve(txid)
    fields = {line[:12].strip(): line[14:] for line in shown.splitlines()}
    assert fields["state"] == "UNDECIDED"
    assert fields["decided"] == "not yet"
    assert fields["running"] == "new"
    assert fields["waits for"]
    assert "{" not in shown
    assert "already decided" not in shown

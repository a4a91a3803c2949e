"""`raftcoord txn show` for a transaction that is still running."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Client, TxId, txid_for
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


def test_key_of_running_first_attempt_is_not_reported_as_unknown(config: Config, client: Client) -> None:
    created_ms = TxId.new().ms
    txid = txid_for("running", created_ms)
    command = ("txn", "show", "--key", "running", "--created-ms", str(created_ms))
    for _ in range(2):  # the lookup itself must not count as an attempt
        assert "No attempt is recorded" in Shell(config).run(*command).stdout
    with ThreadPoolExecutor(1) as thread, client.lock("keyed-seat"):
        thread.submit(client.submit, {"seats": 1}, txid=txid, locks=["keyed-seat"], timeout=60)
        try:
            until(lambda: client.show(txid), "the node runs the transaction")
            shown = Shell(config).run(*command)
        finally:
            client.resolve(txid)
    assert str(txid) in shown.stdout
    assert "No attempt is recorded" not in shown.stdout

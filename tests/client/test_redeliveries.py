"""A redelivery releases a bounded number of earlier attempts, and a forgotten key is not called refused."""

import time
from unittest.mock import patch

import pytest
from click.testing import CliRunner

from raftcoord import errors, testing, txid_for
from raftcoord.client.transport.requests import RequestExecutor
from raftcoord_cli.main import main
from tests.admin.doctor.wallets import Wallet, read_rows
from tests.support.new_process import NewProcess


def count_released_attempts(earlier: int) -> int:
    created_ms = int(time.time() * 1000)
    with testing.cluster() as cluster:
        cluster.serve(Wallet("bank", "sqlite:///bank.db"), "bank")
        client = cluster.client()
        for number in range(earlier):
            client.resolve(txid_for("rent", created_ms, number), branch="bank-a", timeout=60)
        assert client.submit({"bank": "rent"}, key="rent", created_ms=created_ms, timeout=60)
        return sum("aborted" in row for row in read_rows("sqlite:///bank.db", "raftcoord_branches"))


@pytest.mark.slow("starts a node in each of two processes")
def test_only_a_long_history_is_released_in_part(in_new_process: NewProcess) -> None:
    assert in_new_process(count_released_attempts, 30) == 11
    assert in_new_process(count_released_attempts, 5) == 5


def summarize_file(error: str) -> list[object]:
    """Return the exit code and the totals. The error is injected, because a node's horizon moves after a minute."""
    line = '{"key": "rent", "created_ms": 1700000000000, "branches": {"bank": 1}}'
    failure = getattr(errors, error)("rejected")
    with testing.cluster() as cluster, patch.object(RequestExecutor, "_submit_once", side_effect=failure):
        done = CliRunner().invoke(main, ["submit", "--many", "-", "-c", str(cluster.config.path)], input=line)
    return [done.exit_code, done.stdout.splitlines()[-1].split(", ")[1]]


@pytest.mark.slow("starts a node in each of two processes")
def test_forgotten_key_is_not_counted_as_refused(in_new_process: NewProcess) -> None:
    assert in_new_process(summarize_file, "ForgottenTxid") == [2, "1 forgotten (may have committed)"]
    assert in_new_process(summarize_file, "FutureTxid") == [2, "1 refused"]

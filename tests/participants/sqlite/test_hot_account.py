"""Many transactions use the same accounts."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord import Outcome, TxId, testing
from raftcoord.participants.sqlite import SqliteParticipant
from tests.support.until import until

TRANSFERS = 100


def test_transfers_between_same_two_accounts_all_commit(tmp_path: Path) -> None:
    """On a busy machine, two transfers can reach the two banks in a different order. Then the older one gives up and is
    submitted again. How often that happens depends on the load, so the test does not count it.
    """
    with ExitStack() as opened:
        banks = {
            name: opened.enter_context(closing(SqliteParticipant(tmp_path / name))) for name in ("bank-a", "bank-b")
        }
        cluster = opened.enter_context(testing.cluster())  # it ends before its participants are closed
        client = opened.enter_context(cluster.client())
        for name, bank in banks.items():
            bank.open_account("alice", TRANSFERS)
            cluster.serve(bank, name)
        transfer = {
            "bank-a": [{"op": "add", "key": "alice", "amount": -1, "min": 0}],
            "bank-b": [{"op": "add", "key": "alice", "amount": 1}],
        }
        left = TRANSFERS
        while left:
            results = list(client.submit_many([transfer] * left, concurrency=64, timeout=60))
            given_up = [each for each in results if not (isinstance(each, Outcome) and each.committed)]
            assert all(isinstance(each, Outcome) and "is locked by transaction" in each.reason for each in given_up)
            left = len(given_up)
        until(lambda: [bank.balance("alice") for bank in banks.values()] == [0, 2 * TRANSFERS], "the final balances")


def test_transaction_waits_for_locked_account_and_then_commits(tmp_path: Path) -> None:
    deposit = [{"op": "add", "key": "alice", "amount": 1}]
    with ExitStack() as opened:
        bank = opened.enter_context(closing(SqliteParticipant(tmp_path / "bank")))
        cluster = opened.enter_context(testing.cluster())
        client = opened.enter_context(cluster.client())
        thread = opened.enter_context(ThreadPoolExecutor(1))
        bank.open_account("alice", 0)
        cluster.serve(bank, "bank")
        with client.transaction(timeout=60) as holder:
            holder.call("bank", deposit)
            later = TxId.new(holder.txid.ms + 1, bytes(10))
            waiter = thread.submit(client.submit, {"bank": deposit}, txid=later, timeout=60)
            until(lambda: bank._waiting or waiter.done(), "the second prepare")
            with pytest.raises(TimeoutError):
                waiter.result(0.1)
        assert waiter.result().committed
        until(lambda: bank.balance("alice") == 2, "both deposits")

"""Many transactions use the same accounts."""

from contextlib import ExitStack, closing
from pathlib import Path

from support.until import until

from raftcoord import Outcome, testing
from raftcoord.participants.sqlite import SqliteParticipant

TRANSFERS = 100


def test_transfers_between_the_same_two_accounts_all_commit(tmp_path: Path) -> None:
    """On a busy machine, two transfers can reach the two banks in a different order. Then the older one gives up and is submitted
    again. How often that happens depends on the load, so the test does not count it. test_sqlite.py checks the waits."""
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

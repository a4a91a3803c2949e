"""A repeated submit honours ``wait="completed"``, and other repeats return at once."""

from concurrent import futures
from pathlib import Path

import pytest

from raftcoord import TxId, testing
from raftcoord.participants.interface import Commit
from tests.client.gated_bank import GatedBank
from tests.support.new_process import NewProcess


def repeat_before_the_commit_is_applied(wait: str, patience_s: float) -> bool:
    """Return whether the repeat returns while the participant is blocked."""
    payloads = {"bank": [{"op": "add", "key": "alice", "amount": -60}]}
    with testing.cluster() as cluster, futures.ThreadPoolExecutor(1) as pool:
        bank = GatedBank(Path("bank.db"))
        cluster.serve(bank, "bank")
        bank.gates[Commit].clear()
        client = cluster.client()
        first = client.submit(payloads, txid=TxId.new(), timeout=60)
        repeat = pool.submit(client.submit, payloads, txid=first.txid, wait=wait, timeout=60)
        has_returned = bool(futures.wait([repeat], patience_s).done)
        bank.gates[Commit].set()
        assert repeat.result() == first
        return has_returned


@pytest.mark.slow("starts a node in each of two processes")
def test_only_a_repeat_with_completed_waits(in_new_process: NewProcess) -> None:
    assert in_new_process(repeat_before_the_commit_is_applied, "completed", 0.5) is False
    assert in_new_process(repeat_before_the_commit_is_applied, "decided", 50) is True

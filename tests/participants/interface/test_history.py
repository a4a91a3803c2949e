"""The few branches that ``StoreHistory`` expects reveal the loss of any vote."""

import random
from collections.abc import Iterator

import pytest

from raftcoord import TxId
from raftcoord.api.messages.losses import StoreState
from raftcoord.core.participant import BranchState
from raftcoord.participants.interface.history import StoreHistory, find_missing
from raftcoord.participants.worker.loss_reports import LossReports

THREADS = 4


@pytest.mark.parametrize("seed", range(200))
def test_every_lost_vote_is_detected_and_nothing_else(seed: int) -> None:
    """Threads take the expected branches, check them and vote in one transaction, and record the vote, in any order."""
    rng = random.Random(seed)
    history = StoreHistory("shop")
    store: list[TxId] = []
    lost: list[TxId] = []

    def read(txids: object) -> dict[TxId, BranchState]:
        return dict.fromkeys(lost, BranchState.UNKNOWN) | dict.fromkeys(store, BranchState.PREPARED)

    def vote_forever() -> Iterator[None]:
        while True:
            expected = history.get_expected()
            assert len(expected) <= 2 * THREADS
            yield
            if find_missing(expected, read(expected)):
                history.verify(read)
                continue
            store.append(txid := TxId.new())
            yield
            history.record_vote(txid, expected)

    threads = [vote_forever() for _ in range(THREADS)]
    failover_at = rng.randrange(10, 60)
    for step in range(60):
        if step == failover_at:
            kept = len(store) - rng.randrange(3)
            lost += store[kept:]
            del store[kept:]
        next(rng.choice(threads))
    for thread in threads:
        next(thread)
    history.verify(read)
    assert history.has_loss == bool(lost)
    assert set(history.get_lost()) <= set(lost)


def test_commits_that_the_nodes_name_are_reported_after_a_large_loss() -> None:
    history = StoreHistory("shop")
    for _ in range(300):
        history.record_commit(TxId.new())
    history.expect_commits([named := TxId.new()])
    history.verify(lambda txids: dict.fromkeys(txids, BranchState.UNKNOWN))
    assert named in history.get_lost()


def test_pruned_and_aborted_branches_are_not_lost() -> None:
    txid = TxId.new()
    for found in (BranchState.EXPIRED, BranchState.ABORTED, BranchState.COMMITTED):
        assert not find_missing({txid: BranchState.PREPARED}, {txid: found})
    assert find_missing({txid: BranchState.COMMITTED}, {txid: BranchState.PREPARED}) == [txid]


def test_lagging_node_does_not_end_a_stop() -> None:
    reports = LossReports("shop", StoreHistory())
    for index, has_loss, is_stopped in ((20, True, True), (10, False, True), (30, False, False), (20, True, False)):
        reports.apply_state(StoreState(index, has_loss, (), ()))
        assert reports.has_loss() == is_stopped


def test_named_vote_is_expected_until_an_own_vote_has_seen_it() -> None:
    history = StoreHistory("shop")
    stuck = TxId.new()
    for _ in range(50):  # during an outage, no vote succeeds
        history.expect_votes([stuck, TxId.new()])
        assert stuck in history.get_expected()
    history.record_vote(own := TxId.new(), history.get_expected())
    history.expect_votes([stuck])
    assert list(history.get_expected()) == [own]

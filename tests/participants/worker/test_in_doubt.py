"""The times at which branches in doubt are queried."""

import random

import pytest

from raftcoord import limits
from raftcoord.limits import WorkerBounds
from raftcoord.participants.worker.in_doubt import (
    CONCURRENT_QUERIES_MAX,
    COORDINATOR_TIMEOUT_S,
    PROGRAM,
    InDoubtBranches,
    OutcomeQuery,
)
from raftcoord.types import TxId

BOUNDS = WorkerBounds()
T = [TxId.new(1_000_000 + i) for i in range(200)]


@pytest.fixture
def doubts() -> InDoubtBranches:
    return InDoubtBranches(random.Random(7), BOUNDS)


def test_status_queries_precede_resolve(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], resolve_at=10.0, query_at=1.0, coordinator="n1")
    assert doubts.take_due_queries(0.9) == []
    assert doubts.next_query_at() == 1.0
    assert doubts.take_due_queries(1.0) == [OutcomeQuery(T[0], resolve=False, number=1)]
    doubts.retry(T[0], 9.9)
    assert doubts.next_query_at() == 10.0
    assert doubts.take_due_queries(10.0) == [OutcomeQuery(T[0], resolve=True, number=2)]


def test_unanswered_query_is_retried(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], 1.0, 1.0)
    assert len(doubts.take_due_queries(1.0)) == 1
    assert doubts.take_due_queries(1.0 + BOUNDS.query_timeout_s - 0.01) == []
    assert len(doubts.take_due_queries(1.0 + BOUNDS.query_timeout_s)) == 1


def test_backoff_is_capped_and_retries_continue(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], 0.0, 0.0)
    now, pauses = 0.0, []
    for _ in range(40):
        assert len(doubts.take_due_queries(now)) == 1
        doubts.retry(T[0], now)
        at = doubts.next_query_at()
        assert at is not None
        pauses.append(at - now)
        now = at
    assert pauses[0] < 1.0
    assert max(pauses) <= BOUNDS.backoff_s_max
    assert min(pauses[limits.MEMBERS_MAX + 5 :]) >= BOUNDS.backoff_s_max / 2


def test_backoff_starts_short_after_the_search_for_a_coordinator(doubts: InDoubtBranches) -> None:
    """A saga's step receives no abort until the later steps are undone, so its first ``resolve`` usually fails."""
    doubts.add(T[0], 0.0, 0.0)
    now = 0.0
    while not doubts.take_due_queries(now)[0].resolve:
        doubts.retry(T[0], now)
        now += BOUNDS.backoff_s_min
    doubts.retry(T[0], now)
    assert doubts.take_due_queries(now + 0.5)


def test_finished_branches_are_not_queried(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], 1.0, 1.0)
    doubts.drop(T[0])
    doubts.drop(T[1])
    assert doubts.next_query_at() is None
    assert doubts.take_due_queries(2.0) == []
    assert T[0] not in doubts


def test_adding_branch_again_keeps_its_query_schedule(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], 5.0, 1.0, "n1")
    doubts.add(T[0], 50.0, 50.0)
    assert doubts.take_due_queries(5.0) == [OutcomeQuery(T[0], resolve=True, number=1)]


def test_concurrent_queries_are_limited(doubts: InDoubtBranches) -> None:
    for txid in T:
        doubts.add(txid, 1.0, 1.0)
    first = doubts.take_due_queries(1.0)
    assert len(first) == CONCURRENT_QUERIES_MAX
    assert doubts.take_due_queries(1.0) == []
    assert doubts.next_query_at() == 1.0 + BOUNDS.query_timeout_s  # nothing to do before an answer or its absence
    doubts.drop(first[0].txid)
    doubts.retry(first[1].txid, 1.0)
    assert doubts.next_query_at() == 0.0
    assert len(doubts.take_due_queries(1.0)) == 2


def test_unanswered_queries_do_not_block_others(doubts: InDoubtBranches) -> None:
    for txid in T:
        doubts.add(txid, 1.0, 1.0)
    doubts.take_due_queries(1.0)
    assert len(doubts.take_due_queries(1.0 + BOUNDS.query_timeout_s)) == CONCURRENT_QUERIES_MAX
    asked = 0
    for query in doubts.take_due_queries(1.0 + 2 * BOUNDS.query_timeout_s):
        doubts.drop(query.txid)
    while doubts:
        for query in doubts.take_due_queries(20.0):
            asked += 1
            doubts.drop(query.txid)
    assert asked == len(T) - CONCURRENT_QUERIES_MAX


def test_schedule_does_not_grow_with_finished_branches(doubts: InDoubtBranches) -> None:
    for i in range(10_000):
        txid = TxId.new(2_000_000 + i)
        doubts.add(txid, 100.0, 100.0)
        doubts.drop(txid)
    assert len(doubts._heap) < 2_000
    assert len(doubts) == 0


def query_until_resolve(doubts: InDoubtBranches) -> list[float]:
    """Answer each query about the only branch without an outcome. Return their times; the last is the resolve."""
    times = []
    while True:
        now = doubts.next_query_at()
        assert now is not None
        times.append(now)
        (query,) = doubts.take_due_queries(now)
        if query.resolve:
            return times
        doubts.retry(query.txid, now + 0.01)


def test_coordinator_disconnect_affects_only_its_own_branches(doubts: InDoubtBranches) -> None:
    lost, other = object(), object()
    doubts.add(T[0], 100.0, 100.0, lost)
    doubts.add(T[1], 100.0, 100.0, other)
    doubts.on_coordinator_lost(lost, 1.0)
    assert doubts.next_query_at() == 1.0
    assert [(query.txid, query.resolve) for query in doubts.take_due_queries(1.0)] == [(T[0], False)]
    doubts.drop(T[0])
    assert doubts.next_query_at() == 100.0


@pytest.mark.parametrize("seed", range(20))
def test_orphaned_branch_queries_every_node_and_is_resolved_within_4_seconds(seed: int) -> None:
    doubts = InDoubtBranches(random.Random(seed), BOUNDS)
    doubts.add(T[0], 100.0, 100.0, "n1")
    doubts.on_coordinator_lost("n1", BOUNDS.orphaned_grace_s)
    *searches, resolved_at = query_until_resolve(doubts)
    assert len(searches) >= limits.MEMBERS_MAX
    assert resolved_at < 4


def test_repeated_prepare_replaces_the_coordinator(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], 20.0, 20.0, "n1")
    doubts.add(T[0], 30.0, 30.0, "n2")
    doubts.on_coordinator_lost("n1", 1.0)
    assert query_until_resolve(doubts)[-1] == 30.0


def test_repeated_prepare_ends_the_search_until_its_node_disconnects(doubts: InDoubtBranches) -> None:
    for txid in T[:2]:
        doubts.add(txid, 20.0, 20.0, "n1")
    doubts.on_coordinator_lost("n1", 1.0)
    doubts.add(T[0], 30.0, 30.0, "n2")
    doubts.add(T[1], 30.0, 30.0, "n3")
    doubts.on_coordinator_lost("n3", 2.0)
    resolved_at: dict[TxId, float] = {}
    while (now := doubts.next_query_at()) is not None:
        for query in doubts.take_due_queries(now):
            doubts.retry(query.txid, now)
            if query.resolve:
                resolved_at[query.txid] = now
                doubts.drop(query.txid)
    assert resolved_at[T[0]] == 30.0
    assert resolved_at[T[1]] < 5


def test_repeated_prepare_leaves_a_called_branch_to_its_program(doubts: InDoubtBranches) -> None:
    doubts.add(T[0], 20.0, 20.0, PROGRAM)
    doubts.add(T[0], 30.0, 30.0, "n2")
    doubts.on_coordinator_lost("n2", 1.0)
    assert query_until_resolve(doubts) == [20.0]


@pytest.mark.parametrize("seed", range(20))
def test_every_node_is_queried_before_resolve(seed: int) -> None:
    """The branch was prepared before a restart. If a node that was not asked runs the transaction, a resolve would
    abort it.
    """
    doubts = InDoubtBranches(random.Random(seed), BOUNDS)
    doubts.add(T[0], resolve_at=BOUNDS.restored_grace_s, query_at=0.0)
    asked = []
    while not asked or not asked[-1].resolve:
        now = doubts.next_query_at()
        assert now is not None
        asked += doubts.take_due_queries(now)
        doubts.retry(T[0], now + 0.05)
    assert len(asked) > limits.MEMBERS_MAX
    assert doubts.next_query_at() is not None
    assert now < 2 * BOUNDS.restored_grace_s, "its locks are held"


def test_query_timeout_does_not_trigger_resolve() -> None:
    """The first node is paused, and the next one runs the transaction, so it must not be aborted."""
    doubts = InDoubtBranches(random.Random(1), BOUNDS)
    doubts.add(T[0], resolve_at=BOUNDS.restored_grace_s, query_at=0.0)
    assert [query.resolve for query in doubts.take_due_queries(0.0)] == [False]
    assert [query.resolve for query in doubts.take_due_queries(BOUNDS.query_timeout_s)] == [False]


@pytest.mark.parametrize("answers_s", [0.0, 1_000.0])
def test_branch_stops_waiting_for_hung_coordinator(
    answers_s: float,
) -> None:
    """A process that is paused after its answer keeps its connection. The branch must not wait for it permanently."""
    doubts, now, node = InDoubtBranches(random.Random(1), BOUNDS), 0.0, object()
    doubts.add(T[0], resolve_at=BOUNDS.restored_grace_s, query_at=0.0)
    while True:
        at = doubts.next_query_at()
        assert at is not None
        now = at
        if doubts.take_due_queries(now)[0].resolve:
            break
        if now <= answers_s:
            doubts.on_coordinator_found(T[0], node, now)
        doubts.retry(T[0], now)
    assert (
        answers_s + COORDINATOR_TIMEOUT_S - BOUNDS.backoff_s_max
        <= now
        <= answers_s + COORDINATOR_TIMEOUT_S + BOUNDS.backoff_s_max
    )


def test_running_transaction_is_queried_five_times_within_5_seconds() -> None:
    doubts, txid, now, times = InDoubtBranches(random.Random(1), BOUNDS), TxId.new(), 0.0, []
    doubts.add(txid, 5.0, now)
    doubts.on_coordinator_found(txid, "n2", now)
    for _ in range(12):
        assert [query.resolve for query in doubts.take_due_queries(now)] == [False]
        doubts.retry(txid, now)
        times.append(now := doubts.next_query_at())
    assert times[-1] - times[-6] <= 5

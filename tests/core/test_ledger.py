"""The ledger's rules. Results never depend on whether a decision is in memory or on disk."""

import random
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcoord import limits
from raftcoord.core.ledger import Ledger
from raftcoord.core.tables.cluster_id import ReplaceIdentity, SetClusterId
from raftcoord.core.tables.damages import SETTLED_REASON, Acknowledge, Damage, Heuristic, Settle
from raftcoord.core.tables.decision import ClosedBranch, Decision
from raftcoord.core.tables.decisions import Close, Complete, Decide, DecideResult, Decisions, Result
from raftcoord.core.tables.horizon import HORIZON_PSEUDO_BRANCH, AdvanceHorizon, LowerHorizon
from raftcoord.core.tables.participants import Bind, Binding
from raftcoord.core.tables.table import ApplyResult, Changes, Command
from raftcoord.errors import Halt
from raftcoord.types import State, TxId, Verdict, txid_lower_bound
from tests.support.memory_store import Shelf

T0_MS = 1_700_000_000_000
ABORT, COMMIT = Verdict.ABORT, Verdict.COMMIT


def txid_at(ms: int, number: int = 0) -> TxId:
    return TxId.new(T0_MS + ms, number.to_bytes(10, "big"))


def a_decide(
    txid: TxId,
    verdict: Verdict = COMMIT,
    branches: Iterable[str] = (),
    reason: str = "",
    branch: str = "",
    at_ms: int = 0,
) -> Decide:
    return Decide(txid, verdict, tuple(branches), reason, branch, at_ms)


class Applied(Ledger):
    """A ledger that assigns consecutive log indexes to the commands it applies."""

    last_index = 1

    def do(self, command: Command) -> Any:
        self.last_index += 1
        return self.apply(command, 1, self.last_index)


T = txid_at(0)


# -- write once -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first", Verdict)
@pytest.mark.parametrize("second", Verdict)
def test_first_decision_wins(first: Verdict, second: Verdict) -> None:
    ledger = Applied()
    made = ledger.do(a_decide(T, first, reason="mine"))
    told = ledger.do(a_decide(T, second, ["x"], reason="yours"))
    assert (made.first, told.first) == (True, False)
    assert made.decision == told.decision
    assert told.state is (State.COMMITTED if first else State.ABORTED)
    assert ledger.state(T) is told.state


def test_late_commit_loses_to_presumed_abort() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, ABORT, reason="presumed"))
    assert ledger.do(a_decide(T, COMMIT, ["a", "b"])).state is State.ABORTED
    assert ledger.open_count == 0


def test_decision_stores_proposal_and_log_position() -> None:
    ledger = Ledger()
    result = ledger.apply(a_decide(T, ABORT, ["a"], "too little money", "b", 77), term=3, index=9)
    assert result.decision == Decision(T, ABORT, ("a",), ("a",), "too little money", "b", 77, 3, 9)
    assert result.decision.state is State.ABORTED


def test_duplicate_branches_are_merged() -> None:
    decision = Applied().do(a_decide(T, COMMIT, ["b", "a", "b"])).decision
    assert decision.branches == decision.outstanding == ("b", "a")


def test_unknown_txid_is_undecided() -> None:
    assert Ledger().state(T) is State.UNDECIDED
    assert Ledger().decision(T) is None


# -- complete ---------------------------------------------------------------------------------------------------------


def test_decision_completes_after_all_acks() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a", "b"]))
    assert ledger.do(Complete(((T, ("a",)),))) == ApplyResult(True)
    assert [d.outstanding for d in ledger.open_decisions()] == [("b",)]
    assert ledger.do(Complete(((T, ("b", "a")),))) == ApplyResult(True)
    assert ledger.open_count == 0
    known = ledger.decision(T)
    assert known is not None
    assert (known.branches, known.outstanding) == (("a", "b"), ())


@pytest.mark.parametrize(
    "acks",
    [(), ((txid_at(1), ("a",)),), ((T, ()),), ((T, ("nobody",)),)],
    ids=["nothing", "unknown txid", "no branch", "unknown branch"],
)
def test_unknown_ack_is_ignored(acks: Any) -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a"]))
    ledger.take_changes()
    assert ledger.do(Complete(acks)) == ApplyResult(False)
    assert ledger.changed_count == 0


def test_duplicate_ack_is_ignored() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a"]))
    assert ledger.do(Complete(((T, ("a",)), (T, ("a",))))) == ApplyResult(True)
    assert ledger.do(Complete(((T, ("a",)),))) == ApplyResult(False)


# -- the horizon ------------------------------------------------------------------------------------------------------


def test_finished_decisions_below_horizon_are_forgotten() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT))
    ledger.do(a_decide(txid_at(1), ABORT))
    ledger.do(a_decide(txid_at(2), COMMIT))
    assert ledger.do(AdvanceHorizon(T0_MS + 2)) == ApplyResult(True)
    assert [ledger.state(txid_at(ms)) for ms in range(3)] == [State.FORGOTTEN, State.FORGOTTEN, State.COMMITTED]
    assert ledger.memory_count == 1


def test_horizon_has_millisecond_precision() -> None:
    newest_before = TxId.new(T0_MS - 1, b"\xff" * 10)
    oldest_at = TxId.new(T0_MS, b"\x00" * 10)
    ledger = Applied()
    for txid in (newest_before, oldest_at):
        ledger.do(a_decide(txid, ABORT))
    ledger.do(AdvanceHorizon(T0_MS))
    assert ledger.state(newest_before) is State.FORGOTTEN
    assert ledger.state(oldest_at) is State.ABORTED


def test_incomplete_commit_is_never_forgotten() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a", "b"]))
    ledger.do(Complete(((T, ("a",)),)))
    ledger.do(AdvanceHorizon(T0_MS + 1_000_000))
    assert ledger.state(T) is State.COMMITTED
    assert ledger.do(a_decide(T, ABORT)).state is State.COMMITTED
    assert [d.outstanding for d in ledger.open_decisions()] == [("b",)]


def test_abort_is_forgotten_despite_outstanding_branches() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, ABORT, ["a", "b"]))
    ledger.do(AdvanceHorizon(T0_MS + 1))
    assert ledger.state(T) is State.FORGOTTEN
    assert ledger.open_count == 0
    assert ledger.do(Complete(((T, ("a",)),))) == ApplyResult(False)


def test_commit_below_horizon_is_forgotten_on_last_ack() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a", "b"]))
    ledger.do(AdvanceHorizon(T0_MS + 1))
    ledger.do(Complete(((T, ("a",)),)))
    assert ledger.state(T) is State.COMMITTED
    ledger.do(Complete(((T, ("b",)),)))
    assert ledger.state(T) is State.FORGOTTEN
    assert (ledger.open_count, ledger.memory_count) == (0, 0)
    changes = ledger.take_changes()
    assert changes["decisions"].forget_below == txid_lower_bound(T0_MS + 1), "the disk must forget it too"


@pytest.mark.parametrize("verdict", Verdict)
def test_txid_below_horizon_cannot_be_decided(verdict: Verdict) -> None:
    ledger = Applied()
    ledger.do(AdvanceHorizon(T0_MS + 1))
    ledger.take_changes()
    assert ledger.do(a_decide(T, verdict, ["a"])) == DecideResult(State.FORGOTTEN, None, False)
    assert ledger.changed_count == 0
    assert ledger.state(T) is State.FORGOTTEN


def test_advance_horizon_never_moves_back() -> None:
    ledger = Applied()
    assert ledger.do(AdvanceHorizon(T0_MS)) == ApplyResult(True)
    assert ledger.do(AdvanceHorizon(T0_MS)) == ApplyResult(False)
    assert ledger.do(AdvanceHorizon(T0_MS - 1)) == ApplyResult(False)
    assert ledger.horizon_ms == T0_MS


def test_horizon_can_pass_maximum_txid_time() -> None:
    latest = TxId.new((1 << 48) - 2, b"\xff" * 10)
    ledger = Applied()
    ledger.do(a_decide(latest, ABORT))
    ledger.do(AdvanceHorizon((1 << 48) - 1))
    assert ledger.state(latest) is State.FORGOTTEN


def test_lowering_horizon_keeps_decisions_forgotten() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT))
    ledger.do(AdvanceHorizon(T0_MS + 1_000))
    assert ledger.do(a_decide(txid_at(5), COMMIT)).state is State.FORGOTTEN
    assert ledger.do(LowerHorizon(T0_MS + 1_000, T0_MS + 10, "anna", T0_MS + 7)) == ApplyResult(True)
    assert ledger.horizon_ms == T0_MS + 10
    for forgotten in (T, txid_at(5), txid_at(9)):
        assert ledger.do(a_decide(forgotten, COMMIT)).state is State.FORGOTTEN
    assert ledger.do(a_decide(txid_at(10), COMMIT)).state is State.COMMITTED
    (record,) = ledger.damages()
    assert (record.txid.ms, record.branch, record.acknowledged_by) == (T0_MS + 7, HORIZON_PSEUDO_BRANCH, "anna")


@pytest.mark.parametrize(("was", "to"), [(999, 10), (1_001, 10), (1_000, 1_000), (1_000, 1_001)])
def test_stale_or_upward_lower_horizon_is_ignored(was: int, to: int) -> None:
    ledger = Applied()
    ledger.do(AdvanceHorizon(T0_MS + 1_000))
    assert ledger.do(LowerHorizon(T0_MS + was, T0_MS + to, "anna", 1)) == ApplyResult(False)
    assert ledger.horizon_ms == T0_MS + 1_000


@pytest.mark.parametrize(("open_at", "lowered"), [(9, True), (10, False), (999, False), (1_000, True)])
def test_open_decision_blocks_lowering_horizon(open_at: int, lowered: bool) -> None:
    ledger = Applied()
    ledger.do(a_decide(txid_at(open_at), COMMIT, ["a"]))
    ledger.do(AdvanceHorizon(T0_MS + 1_000))
    assert ledger.do(LowerHorizon(T0_MS + 1_000, T0_MS + 10, "anna", 1)) == ApplyResult(lowered)
    assert ledger.state(txid_at(open_at)) is State.COMMITTED


def test_decision_after_lowered_horizon_survives_eviction() -> None:
    """A node that lost the evicted decision would report UNDECIDED and accept a second outcome."""
    shelf = Shelf()
    ledger = shelf.ledger(10)
    commands = [LowerHorizon(T0_MS + 1_000, T0_MS + 10, "anna", 1), *(a_decide(txid_at(ms), ABORT) for ms in (20, 30))]
    for command, index in zip([AdvanceHorizon(T0_MS + 1_000), *commands], (2, 3, 3, 3), strict=True):
        ledger.apply(command, 1, index)
    changes = ledger.take_changes()
    shelf.store(changes)
    ledger.on_stored(changes)
    ledger[Decisions].keep_newest(1, 3)
    assert ledger.memory_count == 1
    assert ledger.state(txid_at(20)) is State.ABORTED
    assert ledger.apply(a_decide(txid_at(20), COMMIT), 1, 4).state is State.ABORTED  # type: ignore[union-attr]


# -- the cluster's id, damage -----------------------------------------------------------------------------------------


def test_cluster_id_is_set_once() -> None:
    ledger = Applied()
    assert ledger.do(SetClusterId("00112233aabbccdd")) == ApplyResult(True)
    assert ledger.do(SetClusterId("ffffffffffffffff")) == ApplyResult(False)
    assert ledger.cluster == "00112233aabbccdd"


ONE, OTHER = "01" * 16, "02" * 16


def test_last_enrolled_identity_wins() -> None:
    ledger = Applied()
    before = ledger.enrolled
    assert ledger.do(ReplaceIdentity("n3", ONE)) == ApplyResult(True)
    assert ledger.do(ReplaceIdentity("n3", ONE)) == ApplyResult(False)
    assert ledger.do(ReplaceIdentity("n3", OTHER)) == ApplyResult(True)
    assert ledger.do(ReplaceIdentity("n1", ONE)) == ApplyResult(True)
    assert (ledger.enrolled, before) == ({"n3": OTHER, "n1": ONE}, {})
    assert ledger.changed_count == 1
    assert ledger.take_changes()["founding"].fields == {"enrolled": ledger.enrolled}


def test_enrolled_nodes_are_limited() -> None:
    ledger, most = Applied(), max(limits.NODES_ALLOWED)
    assert all(ledger.do(ReplaceIdentity(f"n{number}", ONE)) == ApplyResult(True) for number in range(most))
    assert ledger.do(ReplaceIdentity("one-more", ONE)) == ApplyResult(False)
    assert ledger.do(ReplaceIdentity("n0", OTHER)) == ApplyResult(True)
    assert len(ledger.enrolled) == most


def test_only_operator_can_rebind_participant() -> None:
    ledger = Applied()
    before = ledger.participants
    assert ledger.do(Bind("a", ONE, "", "", 5)) == ApplyResult(True)
    assert ledger.do(Bind("a", ONE, "", "", 6)) == ApplyResult(False)
    assert ledger.do(Bind("a", OTHER, "", "", 7)) == ApplyResult(False)
    assert ledger.do(Bind("a", OTHER, OTHER, "ops", 8)) == ApplyResult(False)
    assert (dict(ledger.participants), before) == ({"a": Binding("a", ONE, "", 5, "")}, {})
    assert ledger.do(Bind("a", OTHER, ONE, "ops", 9)) == ApplyResult(True)
    assert ledger.do(Bind("a", OTHER, ONE, "ops", 9)) == ApplyResult(False), (
        "proposed again, because its fate was not known"
    )
    assert ledger.participants["a"] == Binding("a", OTHER, "ops", 9, ONE)
    assert ledger.changed_count == 1
    assert ledger.take_changes()["participants"].puts == {"a": Binding("a", OTHER, "ops", 9, ONE)}


def test_unbound_participant_name_can_be_reused() -> None:
    ledger = Applied()
    assert ledger.do(Bind("a", "", "", "ops", 1)) == ApplyResult(False)
    ledger.do(Bind("a", ONE, "", "", 1))
    assert ledger.do(Bind("a", "", OTHER, "ops", 2)) == ApplyResult(False)
    assert ledger.do(Bind("a", "", ONE, "ops", 3)) == ApplyResult(True)
    assert not ledger.participants
    assert list(ledger.take_changes()["participants"].deletes) == ["a"]
    assert ledger.do(Bind("a", OTHER, "", "", 4)) == ApplyResult(True)


def test_participant_bindings_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "PARTICIPANTS_MAX", 3)
    ledger = Applied()
    assert all(ledger.do(Bind(f"p{number}", ONE, "", "", 1)) == ApplyResult(True) for number in range(3))
    assert ledger.do(Bind("one-more", ONE, "", "", 1)) == ApplyResult(False)
    assert ledger.do(Bind("p0", OTHER, ONE, "ops", 1)) == ApplyResult(True)


def test_damage_is_recorded_once_and_acknowledged_once() -> None:
    ledger = Applied()
    assert ledger.do(Acknowledge(T, "a", "anna", 1)) == ApplyResult(False)
    assert ledger.do(Heuristic(T, "a", "rolled back by hand", 5)) == ApplyResult(True)
    assert ledger.do(Heuristic(T, "a", "something else", 6)) == ApplyResult(False)
    assert ledger.do(Acknowledge(T, "a", "anna", 7)) == ApplyResult(True)
    assert ledger.do(Acknowledge(T, "a", "ben", 8)) == ApplyResult(False)
    assert list(ledger.damages()) == [Damage(T, "a", "rolled back by hand", 5, "anna")]


def test_commit_with_closed_branch_is_kept_permanently() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a", "b", "c"]))
    assert ledger.do(Close(((T, ("a", "x")),), "ops", "sold", 5)) == ApplyResult(True)
    assert ledger.do(Close(((T, ("a",)),), "dev", "again", 6)) == ApplyResult(False)
    made = ledger.decision(T)
    assert made is not None
    assert (made.outstanding, made.closed) == (("b", "c"), (ClosedBranch("a", "ops", "sold", 5),))
    ledger.do(Complete(((T, ("b", "c", "a")),)))
    assert ledger.open_count == 0
    ledger.do(AdvanceHorizon(T.ms + 1))
    assert ledger.state(T) is State.COMMITTED
    assert ledger.decision(T) == made._replace(outstanding=())
    assert ledger.do(a_decide(T, ABORT)).state is State.COMMITTED


@pytest.mark.parametrize("decided", [None, ABORT])
def test_closing_branch_of_uncommitted_transaction_is_ignored(decided: Verdict | None) -> None:
    ledger = Applied()
    if decided is not None:
        ledger.do(a_decide(T, decided, ["a"]))
    before = ledger.decision(T)
    assert ledger.do(Close(((T, ("a",)),), "ops", "gone", 5)) == ApplyResult(False)
    assert ledger.decision(T) == before
    assert ledger.state(T) is (State.UNDECIDED if decided is None else State.ABORTED)


def test_closing_branch_of_completed_transaction_is_ignored() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a"]))
    ledger.do(Complete(((T, ("a",)),)))
    assert ledger.do(Close(((T, ("a",)),), "ops", "gone", 5)) == ApplyResult(False)
    ledger.do(AdvanceHorizon(T.ms + 1))
    assert ledger.state(T) is State.FORGOTTEN


def test_open_since_filters_by_log_index() -> None:
    ledger = Applied()
    made = [txid_at(number, number) for number in range(6)]
    for txid in made:
        ledger.do(a_decide(txid, COMMIT, ["a", "b"]))
    ledger.do(Complete(((made[1], ("a",)), (made[4], ("a", "b")))))
    assert [d.txid for d in ledger.open_since(4)] == [made[3], made[5]]
    assert [d.txid for d in ledger.open_since(0)] == [*made[:4], made[5]]
    assert ledger.open_since(ledger.last_index) == []
    assert ledger.open_decision(made[4]) is None


def test_settled_damage_closes_branch_and_expires() -> None:
    ledger, other = Applied(), txid_at(50)
    for txid in (T, other):
        ledger.do(a_decide(txid, COMMIT, ["a", "b"]))
        ledger.do(Heuristic(txid, "a", "rolled back by hand", 5))
    assert ledger.unacknowledged_damage_count == 2
    assert ledger.do(Settle(((T, ("a", "b")),), "ops", 7)) == ApplyResult(True)
    assert ledger.do(Settle(((T, ("a", "b")),), "dev", 8)) == ApplyResult(False)
    assert ledger.unacknowledged_damage_count == 1
    assert ledger.damage(T, "a") == Damage(T, "a", "rolled back by hand", 5, "ops", 7)
    assert ledger.decision(T).outstanding == ("b",)  # type: ignore[union-attr]
    assert ledger.decision(T).closed == (ClosedBranch("a", "ops", SETTLED_REASON, 7),)  # type: ignore[union-attr]
    ledger.take_changes()
    ledger.do(AdvanceHorizon(T.ms + 1))
    assert [damage.txid for damage in ledger.damages()] == [other]
    assert list(ledger.take_changes()["damages"].deletes) == [(T, "a")]
    assert ledger.state(T) is State.COMMITTED, "the branch may come back, and must hear COMMIT"
    ledger.do(Complete(((T, ("b",)),)))
    ledger.do(AdvanceHorizon(T.ms + 2))
    assert ledger.state(T) is State.COMMITTED


def test_unsettled_damage_is_never_forgotten() -> None:
    """Damage from an Acknowledge command is kept too: only that record stops its branch from rolling back."""
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a"]))
    ledger.do(Heuristic(T, "a", "gone", 5))
    ledger.do(AdvanceHorizon(T.ms + 1))
    assert ledger.damage(T, "a") is not None
    ledger.do(Acknowledge(T, "a", "anna", 6))
    ledger.do(Complete(((T, ("a",)),)))
    ledger.do(Settle(((T, ("a",)),), "ops", 7))
    ledger.do(AdvanceHorizon(T.ms + 2))
    assert ledger.damage(T, "a") == Damage(T, "a", "gone", 5, "anna")


def test_settling_damage_of_aborted_transaction_completes_branch() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, ABORT, ["a"]))
    ledger.do(Heuristic(T, "a", "it was committed by hand", 5))
    assert ledger.do(Settle(((T, ("a",)),), "ops", 7)) == ApplyResult(True)
    assert ledger.open_count == 0
    assert ledger.state(T) is State.ABORTED
    ledger.do(AdvanceHorizon(T.ms + 1))
    assert (ledger.state(T), list(ledger.damages())) == (State.FORGOTTEN, [])


def test_unknown_command_type_halts() -> None:
    with pytest.raises(Halt, match="no rule"):
        Ledger().apply("commit", 1, 2)  # type: ignore[arg-type]


# -- where it is kept makes no difference -----------------------------------------------------------------------------

POOL = [txid_at(10 * (i // 2), i) for i in range(12)]
"""Six milliseconds with two transactions each."""

txids = st.sampled_from(POOL)
branches = st.lists(st.sampled_from(["a", "b", "c"]), max_size=3).map(tuple)
commands = st.one_of(
    st.builds(a_decide, txids, st.sampled_from(Verdict), branches),
    st.builds(a_decide, txids, st.sampled_from(Verdict), branches),
    st.builds(Complete, st.lists(st.tuples(txids, branches), max_size=3).map(tuple)),
    st.builds(AdvanceHorizon, st.integers(T0_MS - 5, T0_MS + 70)),
    st.builds(AdvanceHorizon, st.sampled_from([T0_MS + 30, T0_MS + 70])),
    st.builds(
        LowerHorizon,
        st.sampled_from([T0_MS + 30, T0_MS + 70]),
        st.sampled_from([T0_MS + 5, T0_MS + 20, T0_MS + 50]),
        st.just("anna"),
        st.integers(0, 9),
    ),
    st.builds(SetClusterId, st.sampled_from(["00112233aabbccdd", "ffffffffffffffff"])),
    st.builds(Heuristic, txids, st.sampled_from(["a", "b"]), st.just("by hand"), st.integers(0, 9)),
    st.builds(ReplaceIdentity, st.sampled_from(["n1", "n2"]), st.sampled_from([ONE, OTHER])),
    st.builds(
        Bind,
        st.sampled_from(["a", "b"]),
        st.sampled_from([ONE, OTHER, ""]),
        st.sampled_from([ONE, OTHER, ""]),
        st.just("x"),
        st.just(1),
    ),
    st.builds(Acknowledge, txids, st.sampled_from(["a", "b"]), st.just("anna"), st.integers(0, 9)),
    st.builds(Close, st.tuples(st.tuples(txids, branches)), st.just("ops"), st.just("gone"), st.just(3)),
    st.builds(Settle, st.tuples(st.tuples(txids, branches)), st.sampled_from(["ops", "anna"]), st.integers(0, 9)),
)


class Disk(Shelf):
    """An in-memory store that also tracks the stored log index."""

    index = 1

    def write(self, changes: Changes, index: int) -> None:
        self.store(changes)
        self.index = index


def same(one: Ledger, other: Ledger) -> None:
    for txid in POOL:
        assert one.decision(txid) == other.decision(txid)
        assert one.state(txid) == other.state(txid)
    assert {d.txid: d for d in one.open_decisions()} == {d.txid: d for d in other.open_decisions()}
    assert one.open_count == other.open_count
    assert (one.cluster, one.horizon_ms, one.enrolled) == (other.cluster, other.horizon_ms, other.enrolled)
    assert set(one.damages()) == set(other.damages())
    assert (
        one.unacknowledged_damage_count
        == other.unacknowledged_damage_count
        == sum(not damage.acknowledged_by for damage in other.damages())
    )
    assert sorted(one.open_since(0)) == sorted(one.open_decisions())
    assert one.participants == other.participants


@given(st.lists(commands, max_size=40), st.integers(1, 4), st.randoms(use_true_random=False))
def test_results_are_independent_of_eviction_and_restarts(
    history: list[Command], keep: int, rng: random.Random
) -> None:
    """A ledger that is rarely flushed, partly evicted and randomly restarted gives the same results."""
    model, disk = Ledger(), Disk()
    ledger = disk.ledger(keep)
    waiting: list[tuple[Changes, int]] = []
    log: list[tuple[Command, Result]] = []
    for index, command in enumerate(history, 2):
        log.append((command, model.apply(command, 1, index)))
        assert ledger.apply(command, 1, index) == log[-1][1]
        same(ledger, model)
        if rng.random() < 0.4 and not waiting:
            waiting.append((ledger.take_changes(), index))
        if waiting and rng.random() < 0.5:
            changes, upto = waiting.pop()
            disk.write(changes, upto)
            same(ledger, model)
            ledger.on_stored(changes)
            same(ledger, model)
        if rng.random() < 0.3:
            ledger[Decisions].keep_newest(keep, disk.index)
            same(ledger, model)
        if rng.random() < 0.2:  # a crash: what was not stored is applied again from the log
            waiting.clear()
            ledger = disk.ledger(keep)
            for again in range(disk.index + 1, index + 1):
                repeated, answer = log[again - 2]
                assert ledger.apply(repeated, 1, again) == answer
            same(ledger, model)


def test_commit_below_cache_floor_is_forgotten_normally() -> None:
    """An open commit loaded at startup must be forgotten once it is complete and below the horizon."""
    disk = Disk()
    before = Applied()
    before.do(a_decide(txid_at(0), COMMIT, ["a"]))
    before.do(a_decide(txid_at(1), COMMIT))
    disk.write(before.take_changes(), before.last_index)
    after = disk.ledger(keep=1)
    for ledger in (before, after):
        ledger.apply(Complete(((txid_at(0), ("a",)),)), 1, 4)
        ledger.apply(AdvanceHorizon(T0_MS + 1), 1, 5)
    assert after.state(txid_at(0)) is before.state(txid_at(0)) is State.FORGOTTEN


def test_eviction_waits_until_decisions_are_stored() -> None:
    disk, ledger = Disk(), Applied()
    for i in range(4):
        ledger.do(a_decide(POOL[i]))
    ledger[Decisions].keep_newest(1, ledger.last_index)
    assert ledger.memory_count == 4, "changes wait to be taken"
    changes = ledger.take_changes()
    ledger[Decisions].keep_newest(1, ledger.last_index - 2)
    assert ledger.memory_count == 4, "one that would go is not stored"
    disk.write(changes, ledger.last_index)
    ledger.on_stored(changes)
    ledger[Decisions].keep_newest(1, ledger.last_index)
    assert (ledger.memory_count, ledger[Decisions].floor) == (1, POOL[3])
    ledger[Decisions].keep_newest(0, ledger.last_index)
    assert ledger.memory_count == 0
    assert ledger[Decisions].floor > POOL[3]


def test_decision_changed_during_flush_keeps_newest_state() -> None:
    disk, before = Disk(), Applied()
    before.do(a_decide(T, COMMIT, ["a", "b"]))
    before.do(a_decide(txid_at(1)))
    disk.write(before.take_changes(), before.last_index)
    ledger = disk.ledger(keep=1)
    assert ledger[Decisions].floor > T
    ledger.apply(Complete(((T, ("a",)),)), 1, 4)
    taken = ledger.take_changes()
    ledger.apply(Complete(((T, ("b",)),)), 1, 5)
    disk.write(taken, 4)
    ledger.on_stored(taken)
    known = ledger.decision(T)
    assert known is not None
    assert known.outstanding == ()


def test_take_changes_clears_pending_changes() -> None:
    ledger = Applied()
    ledger.do(a_decide(T, COMMIT, ["a"]))
    ledger.do(SetClusterId("00112233aabbccdd"))
    assert ledger.changed_count == 2
    assert bool(ledger.take_changes())
    assert ledger.changed_count == 0
    assert not ledger.take_changes()

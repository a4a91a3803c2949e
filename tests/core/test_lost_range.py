"""Transactions whose decision may have been lost in a recovery are neither decided again nor guessed."""

from typing import Any

import pytest

from raftcoord import limits
from raftcoord._internal.abort_reasons import LOST_REASON
from raftcoord.core import outcome_queries, repairs
from raftcoord.core.ledger import Ledger
from raftcoord.core.outcome_queries import Propose, ReadBarrier
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.lost_range import LostRange, RecordLostOutcome, extend_range
from raftcoord.errors import InDoubt, LocalProtocolError
from raftcoord.types import State, TxId, Verdict
from tests.support.memory_store import Shelf, fields

SINCE_MS, UNTIL_MS = 1_750_000_000_000, 1_750_000_060_000
BEFORE, FIRST, LAST, AFTER = (TxId.new(ms, bytes(10)) for ms in (SINCE_MS - 1, SINCE_MS, UNTIL_MS - 1, UNTIL_MS))
COMMIT, ABORT = Verdict.COMMIT, Verdict.ABORT


class Recovered:
    """A node of a recovered cluster."""

    def __init__(self) -> None:
        self.ledger = Ledger(fields(gap=LostRange(1, SINCE_MS, UNTIL_MS), horizon_ms=SINCE_MS))
        self.applied_term, self.applied_index = 7, 0

    def apply(self, command: Any) -> Any:
        self.applied_index += 1
        return self.ledger.apply(command, self.applied_term, self.applied_index)

    def ask(self, question: Any) -> Any:
        """Run the query and return its result."""
        came = None
        while True:
            try:
                step = question.send(came)
            except StopIteration as end:
                return end.value
            match step:
                case ReadBarrier():
                    came = (self.applied_term, self.applied_index)
                case Propose(command):
                    came = self.apply(command)


@pytest.fixture
def here() -> Recovered:
    return Recovered()


def decide(txid: TxId, verdict: Verdict = COMMIT, *branches: str) -> Decide:
    return Decide(txid, verdict, branches, "", "", 5)


def fill(txid: TxId, verdict: Verdict = COMMIT, *branches: str) -> RecordLostOutcome:
    return RecordLostOutcome(txid, verdict, branches, "ann", "bank-a has it", 5)


@pytest.mark.parametrize(
    ("txid", "state"),
    [(BEFORE, State.FORGOTTEN), (FIRST, State.FORGOTTEN), (LAST, State.FORGOTTEN), (AFTER, State.COMMITTED)],
    ids=["before", "first", "last", "after"],
)
def test_txid_in_lost_range_cannot_be_decided(here: Recovered, txid: TxId, state: State) -> None:
    assert here.apply(decide(txid)).state is state
    assert here.ledger.state(txid) is state


@pytest.mark.parametrize(
    "ask", [outcome_queries.status, lambda *args: outcome_queries.resolve(args[0], args[1], UNTIL_MS, args[2])]
)
def test_branch_in_lost_range_gets_no_outcome(here: Recovered, ask: Any) -> None:
    """A prepared branch normally treats FORGOTTEN as ABORTED. Here that could contradict another branch."""
    known = here.ask(ask(here, LAST, "bank-a"))
    assert (known.state, known.reason) == (State.FORGOTTEN, LOST_REASON)
    assert here.ask(ask(here, BEFORE, "bank-a")).state is State.ABORTED
    here.apply(AdvanceHorizon(UNTIL_MS + 5))
    assert here.ask(ask(here, LAST, "bank-a")).state is State.FORGOTTEN, "also when the horizon has passed it"


def test_transaction_cannot_begin_in_lost_range(here: Recovered) -> None:
    with pytest.raises(InDoubt, match="that decision is lost"):
        outcome_queries.check_new_txid(here, LAST, (), UNTIL_MS, limits.ClockBounds())
    outcome_queries.check_new_txid(here, AFTER, (), UNTIL_MS, limits.ClockBounds())


def test_surviving_decision_is_still_reported() -> None:
    shelf = Shelf(gap=LostRange(1, SINCE_MS, UNTIL_MS), horizon_ms=SINCE_MS)
    kept = Ledger()
    kept.apply(decide(LAST, COMMIT, "a"), 1, 1)
    shelf.store(kept.take_changes())
    here = Recovered()
    here.ledger = shelf.ledger(10)
    assert here.ask(outcome_queries.status(here, LAST, "a")).state is State.COMMITTED


def test_operator_outcome_applies_once_within_lost_range(here: Recovered) -> None:
    made = here.apply(fill(LAST, COMMIT, "a"))
    assert (made.state, made.first, made.decision.outstanding) == (State.COMMITTED, True, ("a",))
    assert made.decision.reason == "recorded by ann: bank-a has it"
    later = here.apply(fill(LAST, ABORT))
    assert (later.state, later.first) == (State.COMMITTED, False)
    assert here.apply(decide(LAST, ABORT)).state is State.COMMITTED
    assert here.ask(outcome_queries.status(here, LAST, "a")).state is State.COMMITTED
    assert here.apply(Complete(((LAST, ("a",)),))).changed
    assert here.apply(fill(AFTER)).state is State.FORGOTTEN
    assert here.ledger.state(AFTER) is State.UNDECIDED


def test_operator_commit_applies_to_unlisted_branch(here: Recovered) -> None:
    """The operator may have missed or mistyped the branch, and the lost COMMIT cannot show that it was excluded."""
    here.apply(fill(LAST, COMMIT, "bank-b"))
    for ask in (outcome_queries.status(here, LAST, "bank-c"), outcome_queries.resolve(here, LAST, UNTIL_MS, "bank-c")):
        assert here.ask(ask).state is State.COMMITTED
    here.ask(outcome_queries.complete(here, LAST, ("bank-c",)))
    assert here.ledger.decision(LAST).outstanding == ("bank-b",)  # type: ignore[union-attr]
    here.ask(repairs.report_damage(here, LAST, "bank-c", "rolled back by hand", UNTIL_MS, 10))
    assert here.ledger.damage(LAST, "bank-c") is not None


def test_resubmit_returns_operator_outcome(here: Recovered) -> None:
    """The digest is lost with the decision. A client advised to use a new txid would pay twice."""
    here.apply(fill(LAST, COMMIT, "bank-b"))
    here.apply(decide(AFTER, COMMIT, "bank-b"))
    recorded, of_a_program = here.ledger.decision(LAST), here.ledger.decision(AFTER)
    assert recorded is not None
    assert of_a_program is not None
    assert outcome_queries.is_same_transaction(recorded, "0123456789abcdef", here)
    assert not outcome_queries.is_same_transaction(recorded, "", here)
    assert not outcome_queries.is_same_transaction(of_a_program, "0123456789abcdef", here)


def test_branch_not_listed_in_recovered_commit_is_reported_aborted() -> None:
    shelf = Shelf(gap=LostRange(1, SINCE_MS, UNTIL_MS), horizon_ms=SINCE_MS)
    kept = Ledger()
    kept.apply(decide(LAST, COMMIT, "a"), 1, 1)
    shelf.store(kept.take_changes())
    here = Recovered()
    here.ledger = shelf.ledger(10)
    assert here.ask(outcome_queries.status(here, LAST, "b")).state is State.ABORTED


def test_record_lost_outcome_rejects_txid_outside_lost_range(here: Recovered) -> None:
    def record(txid: TxId, verdict: Verdict) -> Any:
        return here.ask(outcome_queries.record_lost_outcome(here, txid, verdict, ("a",), "ann", "seen", UNTIL_MS))

    assert record(FIRST, ABORT).state is State.ABORTED
    assert record(FIRST, COMMIT).state is State.ABORTED
    with pytest.raises(LocalProtocolError, match="no decision of transaction"):
        record(AFTER, COMMIT)
    here.apply(AdvanceHorizon(UNTIL_MS + 5))
    with pytest.raises(LocalProtocolError, match="older than the retention"):
        record(LAST, COMMIT)


def test_completing_txid_in_lost_range_reports_lost_decision(here: Recovered) -> None:
    with pytest.raises(LocalProtocolError, match="that decision is lost"):
        here.ask(outcome_queries.complete(here, LAST, None))
    with pytest.raises(LocalProtocolError, match="decide it first"):
        here.ask(outcome_queries.complete(here, AFTER, None))


def test_recorded_outcome_requires_operator_name() -> None:
    assert fill(LAST).bounds_error(0) == ""
    assert "without the name" in fill(LAST)._replace(who="").bounds_error(0)
    assert fill(LAST)._replace(who="x" * (limits.WHO_LENGTH_MAX + 1)).bounds_error(0)
    assert fill(LAST)._replace(branches=("a",) * (limits.BRANCHES_MAX + 1)).bounds_error(0)
    assert fill(LAST)._replace(why="x" * (limits.REASON_LENGTH_MAX + 1)).bounds_error(0)


def test_recorded_outcome_accepts_longest_name_and_reason(here: Recovered) -> None:
    """Name and reason together exceed the reason limit. Without truncation, peers would reject the entry."""
    longest = fill(LAST)._replace(who="x" * limits.WHO_LENGTH_MAX, why="y" * limits.REASON_LENGTH_MAX)
    assert longest.bounds_error(0) == ""
    assert len(here.apply(longest).decision.reason) == limits.REASON_LENGTH_MAX


def test_lost_range_only_grows() -> None:
    first = extend_range(None, 5, 9)
    assert first == (1, 5, 9)
    assert extend_range(first, 7, 8) == (2, 5, 10), "it ends later each time: nodes of before are known by that"
    assert extend_range(first, 3, 12) == (2, 3, 12)

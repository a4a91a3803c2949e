"""The checker detects and explains every impossible response, and accepts all others."""

import inspect
import math
import sys
from typing import Any

import pytest

from raftcoord.errors import Halt
from raftcoord.tools.history.checker import HistoryReport, verify_history
from raftcoord.tools.history.operations import CallKind, CallStatus, RecordedCall
from raftcoord.tools.history.rules import HistoryViolation
from raftcoord.types import State, TxId, Verdict

COMMITTED, ABORTED, UNDECIDED, FORGOTTEN = State.COMMITTED, State.ABORTED, State.UNDECIDED, State.FORGOTTEN
TXID = TxId.new(1000, bytes(10))
OTHER = TxId.new(1000, bytes([1] * 10))


def opened(kind: CallKind, called: float, *, client: int = 0, txid: TxId = TXID) -> RecordedCall:
    return RecordedCall(client, kind, txid, called)


def decide(verdict: Verdict, called: float, *, client: int = 0, txid: TxId = TXID) -> RecordedCall:
    return RecordedCall(client, CallKind.DECIDE, txid, called, verdict)


def told(made: RecordedCall, at: float, state: State, term: int = 0, index: int = 0) -> RecordedCall:
    made.complete(at, state, term, index)
    return made


def refused(made: RecordedCall, at: float) -> RecordedCall:
    made.mark_not_attempted(at)
    return made


def submitted(at: float, state: State, term: int = 0, index: int = 0, *, txid: TxId = TXID) -> RecordedCall:
    """Return a submit that ended at ``at``, one time unit after it began."""
    return told(opened(CallKind.SUBMIT, at - 1, txid=txid), at, state, term, index)


def asked(called: float, at: float, state: State, term: int = 0, index: int = 0, *, txid: TxId = TXID) -> RecordedCall:
    """Return a status call by client 7."""
    return told(opened(CallKind.STATUS, called, client=7, txid=txid), at, state, term, index)


def judged(*operations: RecordedCall, unseen_resolves: bool = False, horizon_ms: int = 0) -> HistoryReport:
    return verify_history(operations, unseen_resolves=unseen_resolves, horizon_ms=horizon_ms)


def violation(*operations: RecordedCall, unseen_resolves: bool = False, horizon_ms: int = 0) -> HistoryViolation:
    found = judged(*operations, unseen_resolves=unseen_resolves, horizon_ms=horizon_ms)
    assert found.violations
    (only,) = found.violations
    assert set(only.operations) <= set(operations)
    assert only.txid in (TXID, OTHER)
    return only


# -- one transaction ----------------------------------------------------------------------------------------------


def test_conflicting_outcomes_are_detected_and_explained() -> None:
    one, other = submitted(2, COMMITTED, 1, 5), told(opened(CallKind.RESOLVE, 3, client=4), 4.25, ABORTED)
    found = violation(other, one)
    assert (found.kind, found.txid, found.operations) == ("two outcomes", TXID, (one, other))
    assert found.what == (
        "client 0's submit (1 to 2) returned COMMITTED at term 1 index 5, and client 4's resolve (3 to 4.25) "
        "returned ABORTED"
    )


@pytest.mark.parametrize("entry", [(1, 6), (2, 5)])
def test_outcome_at_two_log_positions_is_detected(entry: tuple[int, int]) -> None:
    assert violation(submitted(2, COMMITTED, 1, 5), asked(2, 3, COMMITTED, *entry)).kind == "two entries"


def test_outcome_without_log_position_is_valid() -> None:
    assert not judged(submitted(2, ABORTED), asked(2, 3, ABORTED, 1, 5), asked(2, 3, ABORTED, 1, 5)).violations


def test_undecided_after_outcome_is_valid_only_if_concurrent() -> None:
    outcome = submitted(2, COMMITTED)
    late = asked(2.5, 3, UNDECIDED)
    found = violation(outcome, late)
    assert (found.kind, found.operations) == ("undecided after an outcome", (outcome, late))
    assert (
        "client 7's status (2.5 to 3) returned UNDECIDED, but was called after client 0's submit (1 to 2)" in found.what
    )
    assert not judged(submitted(2, COMMITTED), asked(2, 3, UNDECIDED)).violations


def test_undecided_after_forgotten_is_detected() -> None:
    assert (
        violation(asked(0, 1, FORGOTTEN), asked(2, 3, UNDECIDED), horizon_ms=2000).kind == "undecided after forgotten"
    )


def test_earlier_outcome_may_be_reported_after_forgotten() -> None:
    assert not judged(
        submitted(1, COMMITTED), asked(2, 3, FORGOTTEN), asked(4, 5, COMMITTED), horizon_ms=2000
    ).violations


def test_decision_after_forgotten_is_detected() -> None:
    late = submitted(9, COMMITTED)
    assert violation(late, asked(2, 3, FORGOTTEN), horizon_ms=2000).kind == "decided after forgotten"


def test_forgotten_above_horizon_is_detected() -> None:
    young = asked(2, 3, FORGOTTEN)
    assert violation(young, horizon_ms=1000).kind == "forgotten too early"
    assert "no horizon was ever set" in violation(young).what
    assert not judged(young, horizon_ms=1001).violations


@pytest.mark.parametrize(
    "made",
    [opened(CallKind.SUBMIT, 0), opened(CallKind.RESOLVE, 0), decide(Verdict.COMMIT, 0)],
    ids=lambda made: made.kind.value,
)
def test_deciding_call_must_not_return_undecided(made: RecordedCall) -> None:
    assert violation(told(made, 1, UNDECIDED)).kind == "no outcome"


# -- who can have made it so --------------------------------------------------------------------------------------


def test_commit_without_writer_is_detected() -> None:
    for unseen in (False, True):
        found = violation(asked(2, 3, COMMITTED), opened(CallKind.RESOLVE, 0), unseen_resolves=unseen)
        assert found.kind == "outcome without a writer"
        assert "no call in this history can have written that" in found.what


def test_unrequested_abort_is_valid_only_with_unseen_resolves_option() -> None:
    commit = decide(Verdict.COMMIT, 0)
    assert violation(asked(2, 3, ABORTED), commit).kind == "outcome without a writer"
    assert not judged(asked(2, 3, ABORTED), commit, unseen_resolves=True).violations


def test_verify_history_requires_horizon_and_unseen_resolves_arguments() -> None:
    parameters = inspect.signature(verify_history).parameters
    assert parameters["unseen_resolves"].default is inspect.Parameter.empty
    assert parameters["horizon_ms"].default is inspect.Parameter.empty


@pytest.mark.parametrize(
    ("writer", "state"),
    [
        (opened(CallKind.SUBMIT, 0), COMMITTED),
        (opened(CallKind.SUBMIT, 0), ABORTED),
        (opened(CallKind.RESOLVE, 0), ABORTED),
        (decide(Verdict.COMMIT, 0), COMMITTED),
        (decide(Verdict.ABORT, 0), ABORTED),
    ],
    ids=str,
)
def test_open_call_can_take_effect_late(writer: RecordedCall, state: State) -> None:
    assert not judged(writer, asked(1e9, 1e9 + 1, state)).violations
    assert violation(writer, asked(-2, -1, state)).kind == "outcome without a writer"


@pytest.mark.parametrize("state", [COMMITTED, ABORTED])
def test_rejected_call_has_no_effect(state: State) -> None:
    refusal = refused(opened(CallKind.SUBMIT, 0), 1)
    assert violation(refusal, asked(2, 3, state)).kind == "outcome without a writer"
    assert not judged(refusal, asked(2, 3, UNDECIDED)).violations


def test_losing_decide_returns_recorded_outcome() -> None:
    resolve = told(opened(CallKind.RESOLVE, 0), 1, ABORTED, 1, 5)
    assert not judged(resolve, told(decide(Verdict.COMMIT, 2), 3, ABORTED, 1, 5)).violations
    assert violation(resolve, told(decide(Verdict.COMMIT, 2), 3, COMMITTED, 1, 6)).kind == "two outcomes"


# -- as of an entry -----------------------------------------------------------------------------------------------


def test_undecided_at_or_after_decision_index_is_detected() -> None:
    for index in (5, 6):
        found = violation(submitted(9, COMMITTED, 1, 5), asked(0, 9, UNDECIDED, 1, index))
        assert found.kind == "undecided at a later entry"
    assert not judged(submitted(9, COMMITTED, 1, 5), asked(0, 9, UNDECIDED, 1, 4)).violations


def test_forgotten_before_decision_index_is_detected() -> None:
    found = violation(submitted(9, COMMITTED, 1, 5), asked(0, 9, FORGOTTEN, 1, 4), horizon_ms=2000)
    assert found.kind == "forgotten at an earlier entry"
    assert not judged(submitted(9, COMMITTED, 1, 5), asked(0, 9, FORGOTTEN, 1, 5), horizon_ms=2000).violations


def test_undecided_after_forgotten_index_is_detected() -> None:
    found = violation(asked(0, 9, UNDECIDED, 1, 5), asked(0, 9, FORGOTTEN, 1, 5), horizon_ms=2000)
    assert found.kind == "forgotten before undecided"
    assert not judged(asked(0, 9, UNDECIDED, 1, 5), asked(0, 9, FORGOTTEN, 1, 6), horizon_ms=2000).violations


# -- one log ------------------------------------------------------------------------------------------------------


def test_two_terms_at_one_index_are_detected() -> None:
    found = violation(submitted(2, COMMITTED, 1, 5), submitted(2, COMMITTED, 2, 5, txid=OTHER))
    assert found.kind == "two terms"
    assert str(TXID) in found.what
    assert not judged(submitted(2, COMMITTED, 1, 5), submitted(2, COMMITTED, 1, 5, txid=OTHER)).violations, "one batch"


def test_decreasing_terms_are_detected() -> None:
    found = violation(submitted(2, COMMITTED, 2, 5), submitted(2, COMMITTED, 1, 6, txid=OTHER))
    assert (found.kind, found.txid) == ("falling terms", OTHER)


def test_undecided_at_stale_index_is_detected() -> None:
    found = violation(submitted(2, COMMITTED, 1, 5), asked(3, 4, UNDECIDED, 1, 4, txid=OTHER))
    assert (found.kind, found.txid) == ("out of order", OTHER)
    assert found.what == (
        f"index 5 was committed when client 0's submit (1 to 2) of transaction {TXID} had returned COMMITTED at "
        "term 1 index 5; but client 7's status (3 to 4), called after that, returned UNDECIDED at term 1 index 4"
    )
    assert not judged(submitted(2, COMMITTED, 1, 5), asked(2, 4, UNDECIDED, 1, 4, txid=OTHER)).violations


def test_decision_at_stale_index_is_detected() -> None:
    early, late = opened(CallKind.SUBMIT, 0, txid=OTHER), opened(CallKind.SUBMIT, 3, txid=OTHER)
    shown, told_late = submitted(2, COMMITTED, 1, 5), asked(4, 5, COMMITTED, 1, 4, txid=OTHER)
    found = violation(shown, late, told_late)
    assert found.kind == "out of order"
    assert found.what.endswith(
        "client 7's status (4 to 5) returned COMMITTED at term 1 index 4, and the first call that can have written "
        "that came later: client 0's submit (3)"
    )
    assert not judged(shown, early, late, told_late).violations


# -- no verdict is never a good one -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "flaw",
    [
        {"returned": -1.0, "ending": CallStatus.ANSWERED, "state": ABORTED},
        {"called": math.nan},
        {"returned": math.nan},
        {"proposed": Verdict.ABORT},
        {"kind": CallKind.DECIDE},
        {"ending": CallStatus.ANSWERED, "returned": 1.0},
        {"ending": CallStatus.ANSWERED, "state": ABORTED},
        {"ending": CallStatus.ANSWERED, "returned": 1.0, "state": ABORTED, "term": 1},
        {"ending": CallStatus.ANSWERED, "returned": 1.0, "state": ABORTED, "index": 1},
        {"ending": CallStatus.ANSWERED, "returned": 1.0, "state": ABORTED, "term": -1, "index": -1},
        {"state": ABORTED},
        {"ending": CallStatus.NOT_ATTEMPTED, "returned": 1.0, "index": 3},
    ],
    ids=str,
)
def test_inconsistent_record_is_a_violation(flaw: dict[str, Any]) -> None:
    fields: dict[str, Any] = {"client": 3, "kind": CallKind.RESOLVE, "txid": TXID, "called": 0.0}
    found = violation(RecordedCall(**(fields | flaw)))
    assert found.kind == "invalid record"
    assert found.what.startswith("the history cannot be judged: the record of client 3's ")


def test_call_cannot_end_twice() -> None:
    for made in (submitted(2, COMMITTED), refused(opened(CallKind.SUBMIT, 0), 1)):
        with pytest.raises(Halt, match="ended twice"):
            made.complete(3, ABORTED)
        with pytest.raises(Halt, match="ended twice"):
            made.mark_not_attempted(3)


def test_empty_history_is_valid() -> None:
    assert judged() == HistoryReport((), 0, 0)
    assert judged(submitted(2, COMMITTED), asked(2, 3, COMMITTED)) == HistoryReport((), 2, 1)


def test_every_broken_transaction_is_reported() -> None:
    bad = [submitted(2, COMMITTED), asked(3, 4, ABORTED)]
    worse = [submitted(2, COMMITTED, txid=OTHER), asked(3, 4, UNDECIDED, txid=OTHER)]
    assert [found.txid for found in judged(*bad, *worse).violations] == [TXID, OTHER]


def calls_of(count: int) -> int:
    """Count the function calls needed to check ``count`` operations on one transaction and as many on others."""
    history = [submitted(count + 1, COMMITTED, 1, 2 * count)]
    history += [asked(n, n + 0.5, UNDECIDED, 1, n) for n in range(1, count)]
    others = (TxId.new(2000 + n, bytes(10)) for n in range(count))
    history += [submitted(n, ABORTED, 1, n, txid=txid) for n, txid in enumerate(others, start=1)]
    calls = 0

    def count_call(frame: object, event: str, argument: object) -> None:
        nonlocal calls
        calls += event in ("call", "c_call")

    sys.setprofile(count_call)
    try:
        assert not judged(*history).violations
    finally:
        sys.setprofile(None)
    return calls


def test_checker_scales_linearly() -> None:
    assert calls_of(2_000) < 2.1 * calls_of(1_000)

"""The checker and a general search agree on small histories, and every rule of the checker is necessary."""

import random
import types
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcoord.tools.history import checker, rules
from raftcoord.tools.history.operations import CallKind, CallStatus, RecordedCall
from raftcoord.types import State, TxId, Verdict
from tests.tools.history.search import Search
from tests.tools.history.worlds import TXIDS, History, falsified, played

POOL = 4_000
SEEDS = st.integers(0, 2**64 - 1)
ALL_RULES = (rules.RULES, rules.ABSENCE_RULES, checker.LOG_RULES)
NOT_SEARCHED = "invalid record"
"""Inconsistent records are not valid search input. test_checker.py covers them."""


def judged(history: History) -> checker.HistoryReport:
    operations, unseen_resolves, horizon_ms = history
    return checker.verify_history(operations, unseen_resolves=unseen_resolves, horizon_ms=horizon_ms)


def made(seed: int, *, false: bool) -> History:
    rng = random.Random(seed)
    history = played(rng, rng.randint(3, 7))
    return falsified(rng, history) if false else history


def shown(history: History) -> str:
    lines = (f"{o.txid.ms}: {o}: {o.response_text}" for o in history.operations)
    return "\n".join([f"{history.unseen_resolves=} {history.horizon_ms=}", *lines])


def told(kind: CallKind, txid: TxId, called: float, returned: float, state: State, index: int = 0) -> RecordedCall:
    return RecordedCall(0, kind, txid, called, None, returned, CallStatus.ANSWERED, state, min(index, 1), index)


def corners() -> list[History]:
    """Return rare three-transaction histories in which an index must be inferred."""
    a, b, c = (TxId.new(ms, bytes(10)) for ms in (1000, 2000, 3000))
    late = told(CallKind.STATUS, c, 5, 6, State.UNDECIDED, 5)
    undecided_beyond = [
        told(CallKind.STATUS, a, 0, 9, State.UNDECIDED, 5),
        told(CallKind.SUBMIT, a, 0, 3, State.COMMITTED),
    ]
    undecided_after = [
        told(CallKind.SUBMIT, b, 0, 1, State.COMMITTED, 5),
        told(CallKind.STATUS, a, 2, 3, State.UNDECIDED),
        told(CallKind.SUBMIT, a, 0, 4, State.ABORTED),
    ]
    forgotten = [
        told(CallKind.SUBMIT, a, 0, 9, State.COMMITTED, 6),
        told(CallKind.STATUS, a, 0, 3, State.FORGOTTEN),
    ]
    return [History([*shown, late], False, 1500) for shown in (undecided_beyond, undecided_after, forgotten)]


@cache
def pool() -> tuple[tuple[History, bool], ...]:
    """Return random histories, half of them corrupted, each with the search's result."""
    histories = [*(made(seed, false=seed % 2 == 0) for seed in range(POOL)), *corners()]
    return tuple((history, Search(*history).finds_an_order()) for history in histories)


@pytest.fixture(scope="module", autouse=True)
def _made_first() -> None:
    """Build the history pool up front, so that its time is not charged to a test."""
    pool()


def is_valid(history: History) -> bool:
    return not judged(history).violations


def disagreements() -> Iterator[History]:
    return (history for history, valid in pool() if is_valid(history) is not valid)


@settings(deadline=None, max_examples=300)
@given(SEEDS)
def test_correct_history_is_accepted(seed: int) -> None:
    history = made(seed, false=False)
    assert judged(history).violations == (), shown(history)
    assert Search(*history).finds_an_order(), shown(history)


@settings(deadline=None, max_examples=600)
@given(SEEDS)
def test_checker_matches_search_on_corrupted_histories(seed: int) -> None:
    history = made(seed, false=True)
    assert is_valid(history) is Search(*history).finds_an_order(), shown(history)


def test_checker_matches_search_on_fixed_histories() -> None:
    assert not any(valid for _, valid in pool()[POOL:])
    assert [shown(history) for history in disagreements()] == []


def test_recording_order_does_not_matter() -> None:
    rng = random.Random(1)
    for history, valid in pool()[:500]:
        rng.shuffle(history.operations)
        assert is_valid(history) is valid


def test_sample_histories_cover_every_rule() -> None:
    false = [valid for _, valid in pool()[:POOL:2]]
    assert 0.3 < sum(false) / len(false) < 0.7, sum(false) / len(false)
    kinds = Counter(violation.kind for history, _ in pool() for violation in judged(history).violations)
    assert all(kinds[kind] >= 10 for kind in {kind for table in ALL_RULES for kind in table} - {NOT_SEARCHED}), kinds
    answers = Counter(
        (o.kind, o.state) for history, _ in pool() for o in history.operations if o.ending is CallStatus.ANSWERED
    )
    assert all(
        answers[kind, state] > 100 for kind in CallKind for state in (State.ABORTED, State.COMMITTED, State.FORGOTTEN)
    )


# -- each rule is needed ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("table", "kind"), [(table, kind) for table in ALL_RULES for kind in table if kind != NOT_SEARCHED]
)
def test_every_checker_rule_is_necessary(table: dict[str, Any], kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(table, kind)
    assert next(disagreements(), None) is not None


MUTANTS: Mapping[str, tuple[tuple[str, str], ...]] = {
    "Evidence": (
        ("o.returned < self.committed.returned", "o.returned > self.committed.returned"),
        ("o.returned < self.aborted.returned", "o.returned > self.aborted.returned"),
        ("o.returned < self.forgotten.returned", "o.returned > self.forgotten.returned"),
        ("o.called > self.undecided.called", "o.called < self.undecided.called"),
        ("o.called < self.commit_by.called", "o.called > self.commit_by.called"),
        ("o.called < self.abort_by.called", "o.called > self.abort_by.called"),
        ("o.index > self.undecided_high.index", "o.index < self.undecided_high.index"),
        ("o.index < self.forgotten_low.index", "o.index > self.forgotten_low.index"),
        ("or o.term != self.entry.term", ""),
        ("or ending is _NOT_ATTEMPTED", ""),
        ("kind is _STATUS or", ""),
        ("or ending is _NOT_ATTEMPTED", "or ending is _NOT_ATTEMPTED or state is _FORGOTTEN"),
        ("(kind is _SUBMIT or proposed is _COMMIT)", "(proposed is _COMMIT)"),
        ("(kind is not _DECIDE or proposed is _ABORT)", "(kind is not _DECIDE)"),
    ),
    "first_violation": (
        ("writer.called <= answered.returned", "writer.called < answered.returned"),
        ("writer.called <= forgotten.returned", "writer.called < forgotten.returned"),
        ("late.index < entry.index", "late.index <= entry.index"),
        ("early.index >= entry.index", "early.index > entry.index"),
        ("early.index > late.index", "early.index >= late.index"),
        ("return e.commit_by, False", "return e.commit_by, p.unseen_resolves"),
        ("return e.abort_by, p.unseen_resolves", "return e.abort_by, False"),
    ),
    "LOG_RULES": (
        ("index < committed and", "index <= committed and"),
        ("late.index <= committed and", "late.index < committed and"),
        ("max(committed, high.index if high else 0)", "committed"),
        ("max(committed, high.index if high else 0)", "high.index if high else 0"),
        ("undecided_up_to.get(e.txid, 0) + 1", "undecided_up_to.get(e.txid, 0)"),
        ("entry or e.forgotten_low", "entry"),
        ("or forgotten.returned < outcome.returned", ""),
        ("_CALL: Final = 0\n_RETURN: Final = 1", "_CALL: Final = 1\n_RETURN: Final = 0"),
        ("add(o.returned, _RETURN, o.index, o, o)\n        if e.undecided", "pass\n        if e.undecided"),
        ("add(o.called, _CALL, o.index, o, o)", "pass"),
        ("and not unseen:", ":"),
    ),
}
"""Source mutations, keyed by the name that the checker takes from the mutated module."""


@pytest.mark.parametrize(
    ("used", "right", "wrong"), [(used, *mutant) for used, mutants in MUTANTS.items() for mutant in mutants]
)
def test_mutated_checker_disagrees_with_search(
    used: str, right: str, wrong: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    module = checker if used == "LOG_RULES" else rules
    source = Path(module.__file__).read_text()
    assert right in source
    mutant = types.ModuleType(module.__name__)
    exec(compile(source.replace(right, wrong), module.__file__, "exec"), mutant.__dict__)
    mutant.__dict__["_FORGOTTEN"] = State.FORGOTTEN  # one of the changes needs this name
    monkeypatch.setattr(checker, used, getattr(mutant, used))
    if used == "first_violation":
        monkeypatch.setattr(checker, "first_writer", mutant.first_writer)
    assert next(disagreements(), None) is not None


# -- the search itself --------------------------------------------------------------------------------------------


def test_search_models_write_once_register() -> None:
    txid = TXIDS[0]

    def found(*operations: RecordedCall) -> bool:
        return Search(operations, unseen_resolves=False, horizon_ms=0).finds_an_order()

    commit = RecordedCall(1, CallKind.DECIDE, txid, 1.0, Verdict.COMMIT)
    early = RecordedCall(2, CallKind.STATUS, txid, 0.0)
    late = RecordedCall(2, CallKind.STATUS, txid, 3.0)
    for read in (early, late):
        read.complete(4.0, State.UNDECIDED)
    assert found(commit, early, late)
    commit.complete(2.0, State.COMMITTED)
    assert found(commit, early)
    assert not found(commit, late)
    assert not found(
        late, RecordedCall(3, CallKind.RESOLVE, txid, 5.0, None, 6.0, CallStatus.ANSWERED, State.COMMITTED)
    )

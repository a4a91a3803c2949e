"""Per-transaction rules. A response that breaks one cannot come from a write-once ledger.

The model. A transaction is undecided until one call writes COMMIT or ABORT, once. At some time the horizon may pass the
transaction, decided or not; after that nothing is written. A decide writes the verdict that it proposes, a resolve
writes ABORT, a submit writes either, and a status writes nothing. An open call may have written. So may a call that
returned FORGOTTEN, in an earlier attempt. A call that returned another outcome than it could write, or was not
attempted, has written nothing.

The answers. COMMITTED and ABORTED are final. A node that has applied the decision reports it even if the other nodes
have passed the horizon, so an outcome can come after FORGOTTEN if it was decided before. UNDECIDED and FORGOTTEN are
true at some moment between call and return. The term and index of an outcome are those of the decision's entry. With
UNDECIDED, the transaction was undecided up to that entry; with FORGOTTEN, the horizon had passed it by then.

Why these rules are sufficient. Let W be the time of the write and H the time at which the horizon passes. If an outcome
was returned, the upper bounds of W are the first return of an outcome and the first return of FORGOTTEN; its lower
bounds are the last call that returned UNDECIDED and the first call that can have written the outcome. If FORGOTTEN was
returned, the upper bound of H is its first return, and the lower bound is the last call that returned UNDECIDED. There
are no other bounds, and each rule compares a lower with an upper one. If no rule is broken, any time between the
greatest lower and the least upper bound is possible, and every answer has a moment at which it is true. Calls and
returns at the same time count as concurrent. The indices are bounds of the same kind for the entries of W and H.

So the rules need only a few calls of each transaction, those with the strictest bounds. ``Evidence`` keeps them,
without sorting.
"""

from collections.abc import Callable
from typing import Final, NamedTuple

from raftcoord.tools.history.operations import CallKind, CallStatus, RecordedCall, describe_inconsistency
from raftcoord.types import State, TxId, Verdict

# Module-level aliases, because enum lookups are slow and ``add`` runs for every operation.
_COMMITTED: Final = State.COMMITTED
_ABORTED: Final = State.ABORTED
_UNDECIDED: Final = State.UNDECIDED
_ANSWERED: Final = CallStatus.ANSWERED
_NOT_ATTEMPTED: Final = CallStatus.NOT_ATTEMPTED
_STATUS: Final = CallKind.STATUS
_DECIDE: Final = CallKind.DECIDE
_SUBMIT: Final = CallKind.SUBMIT
_COMMIT: Final = Verdict.COMMIT
_ABORT: Final = Verdict.ABORT

_NO_CALLS: Final[list[RecordedCall]] = []
"""A shared empty list that saves an allocation for most transactions. It must never be modified."""


def _append_call(calls: list[RecordedCall], o: RecordedCall) -> list[RecordedCall]:
    if calls is _NO_CALLS:
        return [o]
    calls.append(o)
    return calls


class Evidence:
    """The recorded calls that show when one transaction was decided or forgotten.

    Where several calls show the same fact, the call that narrows down the time the most is kept. A field is None or
    empty if the history has no matching call.
    """

    __slots__ = (
        "abort_by",
        "aborted",
        "commit_by",
        "committed",
        "entry",
        "flawed",
        "forgotten",
        "forgotten_all",
        "forgotten_low",
        "other_entry",
        "txid",
        "undecided",
        "undecided_all",
        "undecided_high",
        "without_outcome",
    )

    def __init__(self, txid: TxId) -> None:
        self.txid = txid
        self.committed: RecordedCall | None = None
        """The first call to return COMMITTED."""
        self.aborted: RecordedCall | None = None
        """The first call to return ABORTED."""
        self.entry: RecordedCall | None = None
        """A call that returned an outcome with a log position."""
        self.other_entry: RecordedCall | None = None
        """A call that returned an outcome with a different log position than ``entry``."""
        self.undecided: RecordedCall | None = None
        """The latest-starting call that returned UNDECIDED."""
        self.undecided_high: RecordedCall | None = None
        """The call that returned UNDECIDED with the highest index."""
        self.undecided_all = _NO_CALLS
        """All calls that returned UNDECIDED with an index."""
        self.forgotten: RecordedCall | None = None
        """The first call to return FORGOTTEN."""
        self.forgotten_low: RecordedCall | None = None
        """The call that returned FORGOTTEN with the lowest index."""
        self.forgotten_all = _NO_CALLS
        """All calls that returned FORGOTTEN with an index."""
        self.commit_by: RecordedCall | None = None
        """The first call that can have written COMMIT."""
        self.abort_by: RecordedCall | None = None
        """The first call that can have written ABORT."""
        self.without_outcome: RecordedCall | None = None
        """A decide, submit or resolve that returned UNDECIDED."""
        self.flawed: RecordedCall | None = None
        """A call whose record contradicts itself."""

    @property
    def first_outcome_call(self) -> RecordedCall | None:
        """The first call to return an outcome. COMMITTED takes precedence if both outcomes were returned."""
        return self.committed or self.aborted

    def add(self, o: RecordedCall) -> None:
        """Add the call ``o`` to the evidence.

        ``o`` replaces a stored call if it shows more precisely when the transaction was decided or forgotten.
        """
        if describe_inconsistency(o):
            self.flawed = o
            return
        ending, kind, state = o.ending, o.kind, o.state
        if ending is _ANSWERED:
            if state is _COMMITTED:
                if self.committed is None or o.returned < self.committed.returned:
                    self.committed = o
                if o.index:
                    self._add_entry(o)
            elif state is _ABORTED:
                if self.aborted is None or o.returned < self.aborted.returned:
                    self.aborted = o
                if o.index:
                    self._add_entry(o)
            elif state is _UNDECIDED:
                self._add_undecided(o)
            else:
                self._add_forgotten(o)
        if kind is _STATUS or ending is _NOT_ATTEMPTED:
            return
        proposed = o.proposed
        # This also keeps calls that returned the other outcome, which is harmless: two outcomes break another rule.
        if (kind is _SUBMIT or proposed is _COMMIT) and (self.commit_by is None or o.called < self.commit_by.called):
            self.commit_by = o
        if (kind is not _DECIDE or proposed is _ABORT) and (self.abort_by is None or o.called < self.abort_by.called):
            self.abort_by = o

    def _add_entry(self, o: RecordedCall) -> None:
        if self.entry is None:
            self.entry = o
        elif o.index != self.entry.index or o.term != self.entry.term:
            self.other_entry = o

    def _add_undecided(self, o: RecordedCall) -> None:
        if o.kind is not _STATUS:
            self.without_outcome = o
        if self.undecided is None or o.called > self.undecided.called:
            self.undecided = o
        if o.index:
            if self.undecided_high is None or o.index > self.undecided_high.index:
                self.undecided_high = o
            self.undecided_all = _append_call(self.undecided_all, o)

    def _add_forgotten(self, o: RecordedCall) -> None:
        if self.forgotten is None or o.returned < self.forgotten.returned:
            self.forgotten = o
        if o.index:
            if self.forgotten_low is None or o.index < self.forgotten_low.index:
                self.forgotten_low = o
            self.forgotten_all = _append_call(self.forgotten_all, o)


class Assumptions(NamedTuple):
    """Facts about a run that the checker cannot derive from the history.

    If ``unseen_resolves`` is true, the history omits some resolve calls, so any ABORT may come from an omitted call.
    ``horizon_ms`` is the highest horizon that was ever set, or 0 if none was set.
    """

    unseen_resolves: bool
    horizon_ms: int


class HistoryViolation(NamedTuple):
    """Responses that no write-once ledger could have given.

    ``kind`` names the broken rule, and ``operations`` holds the conflicting calls.
    """

    kind: str
    txid: TxId
    operations: tuple[RecordedCall, ...]
    what: str


RuleResult = tuple[tuple[RecordedCall, ...], str] | None
Rule = Callable[[Evidence, Assumptions], RuleResult]


def _check_record_valid(e: Evidence, p: Assumptions) -> RuleResult:
    o = e.flawed
    return None if o is None else ((o,), f"the history cannot be judged: the record of {o} {describe_inconsistency(o)}")


def _check_single_outcome(e: Evidence, p: Assumptions) -> RuleResult:
    if e.committed is None or e.aborted is None:
        return None
    one, other = sorted((e.committed, e.aborted), key=lambda o: o.returned)
    return (one, other), f"{one} returned {one.response_text}, and {other} returned {other.response_text}"


def _check_single_entry(e: Evidence, p: Assumptions) -> RuleResult:
    one, other = e.entry, e.other_entry
    if one is None or other is None:
        return None
    return (
        one,
        other,
    ), f"{one} returned {one.response_text}, and {other} returned {other.response_text}: a decision has one entry"


def first_writer(e: Evidence, p: Assumptions) -> tuple[RecordedCall | None, bool]:
    """Find the earliest recorded call that could have written the transaction's outcome.

    Return (call, unseen). ``call`` is None if there is no such call. ``unseen`` is true if an unrecorded resolve call
    could also have written the outcome.
    """
    if e.committed is not None:
        return e.commit_by, False
    return e.abort_by, p.unseen_resolves


def _check_outcome_has_writer(e: Evidence, p: Assumptions) -> RuleResult:
    answered = e.first_outcome_call
    if answered is None:
        return None
    writer, unseen = first_writer(e, p)
    if unseen or (writer is not None and writer.called <= answered.returned):
        return None
    if writer is None:
        return (
            answered,
        ), f"{answered} returned {answered.response_text}, but no call in this history can have written that"
    return (answered, writer), (
        f"{answered} returned {answered.response_text}, "
        f"but the first call that can have written that came later: {writer}"
    )


RULES: Final[dict[str, Rule]] = {
    "invalid record": _check_record_valid,
    "two outcomes": _check_single_outcome,
    "two entries": _check_single_entry,
    "outcome without a writer": _check_outcome_has_writer,
}
"""The rules, keyed by violation kind. Only the first broken rule is reported."""


def _check_outcome_returned(e: Evidence, p: Assumptions) -> RuleResult:
    o = e.without_outcome
    return None if o is None else ((o,), f"{o} returned UNDECIDED, but a {o.kind.value} must return an outcome")


def _detect_undecided_after_outcome(e: Evidence, p: Assumptions) -> RuleResult:
    return _detect_called_after(e.undecided, e.first_outcome_call)


def _detect_undecided_after_forgotten(e: Evidence, p: Assumptions) -> RuleResult:
    return _detect_called_after(e.undecided, e.forgotten)


def _detect_called_after(late: RecordedCall | None, answered: RecordedCall | None) -> RuleResult:
    if late is None or answered is None or answered.returned >= late.called:
        return None
    return (answered, late), (
        f"{late} returned {late.response_text}, but was called after {answered} had returned {answered.response_text}"
    )


def _detect_decided_after_forgotten(e: Evidence, p: Assumptions) -> RuleResult:
    answered, forgotten = e.first_outcome_call, e.forgotten
    if answered is None or forgotten is None:
        return None
    writer, unseen = first_writer(e, p)
    if unseen or writer is None or writer.called <= forgotten.returned:
        return None
    return (forgotten, writer, answered), (
        f"{answered} returned {answered.response_text}, "
        f"but the first call that can have written that, {writer}, came after "
        f"{forgotten} had returned {forgotten.response_text}, and nothing is decided after that"
    )


def _detect_forgotten_too_early(e: Evidence, p: Assumptions) -> RuleResult:
    o = e.forgotten
    if o is None or e.txid.ms < p.horizon_ms:
        return None
    highest = f"the highest horizon was {p.horizon_ms} ms" if p.horizon_ms else "no horizon was ever set"
    return (o,), f"{o} returned {o.response_text}, but the txid was created at {e.txid.ms} ms, and {highest}"


def _detect_undecided_at_later_entry(e: Evidence, p: Assumptions) -> RuleResult:
    late, entry = e.undecided_high, e.entry
    if late is None or entry is None or late.index < entry.index:
        return None
    return (entry, late), (
        f"{late} returned {late.response_text}, "
        f"but {entry} returned {entry.response_text}: that entry had decided the transaction"
    )


def _detect_forgotten_at_earlier_entry(e: Evidence, p: Assumptions) -> RuleResult:
    early, entry = e.forgotten_low, e.entry
    if early is None or entry is None or early.index >= entry.index:
        return None
    return (early, entry), (
        f"{entry} returned {entry.response_text}, "
        f"but {early} returned {early.response_text}, and nothing is decided after that"
    )


def _detect_forgotten_before_undecided(e: Evidence, p: Assumptions) -> RuleResult:
    early, late = e.forgotten_low, e.undecided_high
    if early is None or late is None or early.index > late.index:
        return None
    return (
        early,
        late,
    ), f"{late} returned {late.response_text}, but {early} returned {early.response_text}, which is final"


ABSENCE_RULES: Final[dict[str, Rule]] = {
    "no outcome": _check_outcome_returned,
    "undecided after an outcome": _detect_undecided_after_outcome,
    "undecided after forgotten": _detect_undecided_after_forgotten,
    "decided after forgotten": _detect_decided_after_forgotten,
    "forgotten too early": _detect_forgotten_too_early,
    "undecided at a later entry": _detect_undecided_at_later_entry,
    "forgotten at an earlier entry": _detect_forgotten_at_earlier_entry,
    "forgotten before undecided": _detect_forgotten_before_undecided,
}
"""Additional rules for transactions that were reported as UNDECIDED or FORGOTTEN."""


def first_violation(e: Evidence, p: Assumptions) -> HistoryViolation | None:
    """Return the first rule violation in a transaction's responses, or None."""
    for kind, rule in RULES.items():
        if (found := rule(e, p)) is not None:
            return HistoryViolation(kind, e.txid, *found)
    if e.undecided is None and e.forgotten is None:
        return None
    for kind, rule in ABSENCE_RULES.items():
        if (found := rule(e, p)) is not None:
            return HistoryViolation(kind, e.txid, *found)
    return None

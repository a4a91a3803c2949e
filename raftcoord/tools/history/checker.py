"""Checks that a client history is consistent with a write-once ledger replicated through one log.

``verify_history`` finds a violation if and only if no order of events is possible in which the ledger and the log give
these answers. Tests compare it with a general search. A record that contradicts itself also counts as a violation.

A general search is not necessary, because the only events of a transaction are one write and the passing of the
horizon. ``verify_history`` looks at each call once, and keeps the few calls of each transaction that rules.py needs.
Then it compares the transactions with one log:

    two terms        an index has one entry, and an entry one term
    falling terms    a later entry has the same or a higher term (Raft figure 3, Log Matching)
    out of order     the log grows. When an answer with index i returns, entry i is committed. A transaction that is
                     undecided after that, or that no call had tried to decide before, has its decision at a later index

Why "out of order" is sufficient. The committed index c(t) never falls, and every answer gives bounds for it. At a
moment between call and return of an UNDECIDED with index u, c = u. The entry d of a decision is committed between two
times: the first call that can have written it (and the last call that returned UNDECIDED), and the first return of the
outcome. When FORGOTTEN with index f returns, c is at least f. Such a function c exists if and only if no upper bound at
some time is less than a lower bound at an earlier time. One pass in the order of time compares each upper bound with
the greatest lower bound before it. If an answer has no index, the least possible one is used: 1, or the one after the
last entry at which the transaction was undecided.

The time is O(n log n), because the bounds are sorted; the memory is one Evidence for each transaction.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from raftcoord.tools.history.operations import RecordedCall
from raftcoord.tools.history.rules import Assumptions, Evidence, HistoryViolation, first_violation, first_writer
from raftcoord.types import State, TxId


@dataclass(frozen=True, slots=True)
class HistoryReport:
    """The violations found, and the numbers of operations and transactions checked.

    An empty history is valid, but proves nothing.
    """

    violations: tuple[HistoryViolation, ...]
    operations: int
    transactions: int


def verify_history(operations: Iterable[RecordedCall], *, unseen_resolves: bool, horizon_ms: int) -> HistoryReport:
    """Check a client history, and return a report of the violations found.

    The calls can be in any order. operations.py lists the calls that the history must contain.

    Set ``unseen_resolves`` if the history omits some resolve calls, such as calls made by participants. An ABORTED
    response is then valid even if no recorded call could have written the ABORT. ``horizon_ms`` is the highest horizon
    that any node reports at the end of the run, or 0 if no horizon was set.
    """
    premises = Assumptions(unseen_resolves, horizon_ms)
    evidences: dict[TxId, Evidence] = {}
    count = 0
    for operation in operations:
        count += 1
        evidence = evidences.get(operation.txid)
        if evidence is None:
            evidence = evidences[operation.txid] = Evidence(operation.txid)
        evidence.add(operation)
    violations: list[HistoryViolation] = []
    valid: list[Evidence] = []
    for evidence in evidences.values():
        found = first_violation(evidence, premises)
        if found is None:
            valid.append(evidence)
        else:
            violations.append(found)
    for rule in LOG_RULES.values():
        violations += rule(valid, premises)
    return HistoryReport(tuple(violations), count, len(evidences))


# -- terms --------------------------------------------------------------------------------------------------------


def _calls_with_index(evidences: Iterable[Evidence]) -> list[tuple[TxId, RecordedCall]]:
    """Return the calls that reported a log index.

    If several calls reported the same transaction's decision, only one is included.
    """
    found: list[tuple[TxId, RecordedCall]] = []
    for e in evidences:
        if e.entry is not None:
            found.append((e.txid, e.entry))
        if e.undecided_all or e.forgotten_all:
            found += [(e.txid, o) for o in (*e.undecided_all, *e.forgotten_all)]
    return found


def _check_one_term_per_index(evidences: Iterable[Evidence], p: Assumptions) -> Iterator[HistoryViolation]:
    first: dict[int, RecordedCall] = {}
    for txid, o in _calls_with_index(evidences):
        other = first.setdefault(o.index, o)
        if other.term != o.term:
            what = (
                f"{o} returned {o.response_text}, "
                f"and {other} of transaction {other.txid} returned {other.response_text}: "
                "an index has one entry, with one term"
            )
            yield HistoryViolation("two terms", txid, (other, o), what)


def _check_terms_monotonic(evidences: Iterable[Evidence], p: Assumptions) -> Iterator[HistoryViolation]:
    by_index = {o.index: o for _, o in _calls_with_index(evidences)}
    for earlier, later in pairwise(by_index[index] for index in sorted(by_index)):
        if later.term < earlier.term:
            what = (
                f"{later} returned {later.response_text}, and {earlier} of transaction {earlier.txid} returned "
                f"{earlier.response_text}: terms do not fall along the log"
            )
            yield HistoryViolation("falling terms", later.txid, (earlier, later), what)


# -- out of order -------------------------------------------------------------------------------------------------

_CALL: Final = 0
_RETURN: Final = 1
"""Sort keys. At equal times, calls sort before returns, so that the operations count as concurrent."""

Bound = tuple[float, int, int, int, RecordedCall, RecordedCall, Evidence]
"""A bound on the commit index.

The fields are (time, _CALL or _RETURN, tie-breaker, index, call, call that reported the index, evidence).

- _CALL: The log reached the index after the call began. Index 0 marks the last call that returned UNDECIDED.
- _RETURN: The log reached the index before the call returned. Index 0 means that the index must be inferred.
"""


def _collect_bounds(evidences: Iterable[Evidence], p: Assumptions) -> list[Bound]:
    """Return the bounds that the recorded calls place on the commit index, sorted by time (see ``Bound``)."""
    found: list[Bound] = []

    def add(at: float, side: int, index: int, of: RecordedCall, answered: RecordedCall) -> None:
        found.append((at, side, len(found), index, of, answered, e))

    for e in evidences:
        outcome, forgotten, entry = e.first_outcome_call, e.forgotten, e.entry
        shown = outcome
        if outcome is not None:
            writer, unseen = first_writer(e, p)
            latest = entry or e.forgotten_low
            if writer is not None and latest is not None and not unseen:
                add(writer.called, _CALL, latest.index, writer, latest)
        if forgotten is not None:
            if outcome is None or forgotten.returned < outcome.returned:
                shown = forgotten
            for o in e.forgotten_all:
                add(o.returned, _RETURN, o.index, o, o)
        if e.undecided is not None:
            add(e.undecided.called, _CALL, 0, e.undecided, e.undecided)
            for o in e.undecided_all:
                add(o.called, _CALL, o.index, o, o)
                add(o.returned, _RETURN, o.index, o, o)
        if shown is not None:
            add(shown.returned, _RETURN, entry.index if entry else 0, shown, entry or shown)
    found.sort()
    return found


def _check_commit_order(evidences: Iterable[Evidence], p: Assumptions) -> Iterator[HistoryViolation]:
    committed = 0
    proof: Bound | None = None
    undecided_up_to: dict[TxId, int] = {}
    for bound in _collect_bounds(evidences, p):
        _, side, _, index, of, answered, e = bound
        if side == _RETURN:
            index = index or undecided_up_to.get(e.txid, 0) + 1
            if index > committed:
                committed, proof = index, bound
        elif index:
            if index < committed and proof is not None:
                yield _make_order_violation(proof, committed, of, answered)
        else:
            high = e.undecided_high
            undecided_up_to[e.txid] = max(committed, high.index if high else 0)
            for late in (e.entry, e.forgotten_low):
                if late is not None and late.index <= committed and proof is not None:
                    yield _make_order_violation(proof, committed, of, late)


def _make_order_violation(proof: Bound, committed: int, late: RecordedCall, answered: RecordedCall) -> HistoryViolation:
    """Build an "out of order" violation.

    ``proof`` shows that log index ``committed`` was committed before the call ``late`` began. The call ``answered``
    should therefore have reported a higher index, but did not. ``late`` and ``answered`` may be the same call.
    """
    _, _, _, _, by, by_answered, e = proof
    of = "" if e.txid == late.txid else f" of transaction {e.txid}"
    shown = f"index {committed} was committed when {by}{of} had returned"
    if by_answered.index:
        shown += (
            f" ({by_answered} returned {by_answered.response_text})"
            if by_answered is not by
            else f" {by.response_text}"
        )
    if late is answered:
        what = f"{shown}; but {late}, called after that, returned {late.response_text}"
    elif late.state is State.UNDECIDED:
        what = (
            f"{shown}; but {late}, called after that, returned {late.response_text}, "
            f"and {answered} returned {answered.response_text}"
        )
    else:
        what = (
            f"{shown}; but {answered} returned {answered.response_text}, "
            f"and the first call that can have written that came "
            f"later: {late}"
        )
    return HistoryViolation("out of order", late.txid, tuple(dict.fromkeys((by, by_answered, late, answered))), what)


LogRule = Callable[[Iterable[Evidence], Assumptions], Iterator[HistoryViolation]]

LOG_RULES: Final[dict[str, LogRule]] = {
    "two terms": _check_one_term_per_index,
    "falling terms": _check_terms_monotonic,
    "out of order": _check_commit_order,
}
"""Cross-transaction rules, keyed by violation kind. They apply to transactions that pass rules.py."""

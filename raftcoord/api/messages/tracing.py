"""A node's trace of a transaction, and the votes derived from it.

reports/explain.py combines the traces from all nodes.
"""

import enum
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftcoord.api.answers import DAMAGE, ROW_OR_NONE, Codec, DamageRow, Row, UnreadableAnswer, is_time_ms
from raftcoord.types import State


class StepKind(enum.StrEnum):
    """The type of a trace event. The values are part of the wire format and must not change."""

    SUBMITTED = "submitted"
    ASKED = "asked"
    VOTED = "voted"
    DECIDED = "decided"
    SENT = "sent"
    POSTPONED = "postponed"
    ACKNOWLEDGED = "acknowledged"
    DAMAGED = "damaged"


CALLER_SEPARATOR: Final = "; by "
"""Separates the branch names from the optional caller name in a SUBMITTED event's detail."""

NO_VOTE: Final = "none: "
"""Precedes the reason in a VOTED event's detail if no vote arrived."""


class TraceStep(NamedTuple):
    """An event in a transaction's trace.

    ``times`` counts the event's occurrences. ``first_ms`` and ``last_ms`` are the Unix times of the first and last
    occurrence, according to the node's clock. ``detail`` describes the last occurrence. ``branch`` is empty if the
    event concerns the whole transaction.
    """

    kind: StepKind
    branch: str
    first_ms: int
    last_ms: int
    times: int
    detail: str


class Leadership(NamedTuple):
    """A leader change that the node observed at ``at_ms``. ``leader`` is empty if there was no leader."""

    at_ms: int
    leader: str
    term: int


class Trace(NamedTuple):
    """One node's record of a transaction.

    Attributes:
        now_ms: The node's time when it responded.
        since_ms: The start of the retained history.
        clocks: How far each peer's clock is ahead (ms).
        row: The transaction as returned by ``show``.
        connected: The branches whose participants are connected to this node.
        resources: The branches that are databases.
        unseen: The periods when the node was down or could not store its trace.
    """

    node: str
    now_ms: int
    since_ms: int
    steps: list[TraceStep]
    leaders: list[Leadership]
    clocks: dict[str, int]
    row: Row | None
    damages: list[DamageRow]
    connected: list[str]
    resources: list[str]
    unseen: Sequence[tuple[int, int]] = ()


def _read_step(value: Any) -> TraceStep:
    match value:
        case [str(kind), str(branch), first_ms, last_ms, int(times), str(detail), *_] if (
            kind in _STEP_KINDS and is_time_ms(first_ms) and is_time_ms(last_ms)
        ):
            return TraceStep(StepKind(kind), branch, first_ms, last_ms, times, detail)
    raise UnreadableAnswer(value)


def _read_leadership(value: Any) -> Leadership:
    match value:
        case [at_ms, str(leader), int(term), *_] if is_time_ms(at_ms):
            return Leadership(at_ms, leader, term)
    raise UnreadableAnswer(value)


def _read_span(value: Any) -> tuple[int, int]:
    match value:
        case [from_ms, until_ms, *_] if is_time_ms(from_ms) and is_time_ms(until_ms):
            return from_ms, until_ms
    raise UnreadableAnswer(value)


def _read_text(value: Any) -> str:
    if type(value) is str:
        return value
    raise UnreadableAnswer(value)


def _read_clocks(value: dict[Any, Any]) -> dict[str, int]:
    if all(type(name) is str and type(ahead) is int and is_time_ms(abs(ahead)) for name, ahead in value.items()):
        return value
    raise UnreadableAnswer(value)


def _read_trace(result: Any) -> Trace:
    match result:
        case {
            "node": str(node),
            "now_ms": now_ms,
            "since_ms": since_ms,
            "steps": list(steps),
            "leaders": list(leaders),
            "clocks": dict(clocks),
            "row": row,
            "damages": list(damages),
            "connected": list(connected),
            "resources": list(resources),
            "unseen": list(unseen),
        } if is_time_ms(now_ms) and is_time_ms(since_ms):
            return Trace(
                node,
                now_ms,
                since_ms,
                list(map(_read_step, steps)),
                list(map(_read_leadership, leaders)),
                _read_clocks(clocks),
                ROW_OR_NONE.read(row),
                list(map(DAMAGE.read, damages)),
                list(map(_read_text, connected)),
                list(map(_read_text, resources)),
                list(map(_read_span, unseen)),
            )
    raise UnreadableAnswer(result)


def _write_trace(trace: Trace) -> dict[str, Any]:
    return {**trace._asdict(), "damages": list(map(DAMAGE.write, trace.damages))}


_STEP_KINDS: Final = frozenset(StepKind)
TRACE: Final[Codec[Trace]] = Codec(_read_trace, _write_trace)


# -- votes --------------------------------------------------------------------------------------------------------

UNKNOWN_VOTE: Final = "not known"


class BranchVote(NamedTuple):
    """A branch's response to the prepare request.

    ``vote`` is "yes", "no", "read-only", "none" (no response), "not asked" or "not known". ``reason`` may be empty.
    """

    branch: str
    vote: str
    reason: str

    def text(self) -> str:
        """Format the vote for display."""
        if self.vote == UNKNOWN_VOTE and self.reason:
            return f"caused the abort: {self.reason}"
        return f"{self.vote}: {self.reason}" if self.reason else _VOTE_LABELS.get(self.vote, self.vote)


_VOTE_LABELS: Final = {
    "none": "no answer",
    "not asked": "not asked: the transaction was already decided",
    UNKNOWN_VOTE: "no longer known",
}


def find_coordinator(traces: Iterable[Trace]) -> tuple[Trace, TraceStep] | None:
    """Return the coordinating node's trace and its SUBMITTED step. Of several, it is the first with the decision."""

    def get_decided_ms(found: tuple[Trace, TraceStep]) -> float:
        return next((step.first_ms for step in found[0].steps if step.kind is StepKind.DECIDED), math.inf)

    submits = ((trace, step) for trace in traces for step in trace.steps if step.kind is StepKind.SUBMITTED)
    return min(submits, key=get_decided_ms, default=None)


def collect_votes(row: Row | None, traces: Sequence[Trace]) -> list[BranchVote]:
    """Return the vote of every known branch, given the decision (if any) and all nodes' traces.

    Only the coordinating node's trace has every vote. For a COMMIT, the ledger lists the branches that voted yes. For
    an ABORT, it lists the branches that may be prepared, so their votes cannot be inferred.
    """
    causes = {row["branch"]: row["reason"]} if row and row["branch"] else {}
    if (coordinator := find_coordinator(traces)) is not None:
        yes = row["branches"] if row and row["state"] is State.COMMITTED else ()
        return list(_votes_from_trace(*coordinator, yes, causes))
    called: dict[str, BranchVote] = {}
    for trace in traces:
        for step in trace.steps:
            if step.kind is StepKind.VOTED:
                called[step.branch] = BranchVote(step.branch, *step.detail.partition(NO_VOTE[-2:])[::2])
            elif step.kind is StepKind.ASKED:
                called.setdefault(step.branch, BranchVote(step.branch, "none", ""))
    recorded = {} if row is None else {each.branch: each for each in _votes_from_ledger(row, causes)}
    proven = {name: each for name, each in recorded.items() if each.vote != UNKNOWN_VOTE}
    return list((recorded | called | proven).values())


def _votes_from_trace(
    trace: Trace, submitted: TraceStep, yes: Collection[str], causes: dict[str, str]
) -> Iterator[BranchVote]:
    """Yield the votes in the coordinating node's trace. ``yes`` lists the branches in the recorded COMMIT."""
    asked = {step.branch for step in trace.steps if step.kind is StepKind.ASKED}
    voted = {step.branch: step.detail for step in trace.steps if step.kind is StepKind.VOTED}
    saw_its_end = any(step.kind is StepKind.DECIDED for step in trace.steps)
    was_killed = not saw_its_end and any(until_ms >= submitted.first_ms for _, until_ms in trace.unseen)
    for branch in submitted.detail.partition(CALLER_SEPARATOR)[0].split(", "):
        if branch in voted:
            vote, _, reason = voted[branch].partition(NO_VOTE[-2:])
            yield BranchVote(branch, vote, reason)
        elif was_killed:
            yield BranchVote(branch, "yes" if branch in yes else UNKNOWN_VOTE, causes.get(branch, ""))
        else:
            yield BranchVote(branch, "none" if branch in asked else "not asked", causes.get(branch, ""))


def _votes_from_ledger(row: Row, causes: dict[str, str]) -> Iterator[BranchVote]:
    """Yield the votes that can be inferred from the ledger."""
    committed = row["state"] is State.COMMITTED
    for branch in dict.fromkeys((*row["branches"], *causes)):
        yield BranchVote(branch, "yes" if committed else UNKNOWN_VOTE, causes.get(branch, ""))

"""The steps of a transaction that a node remembers, and the votes that follow from them.

The answers of all nodes together explain the state of a transaction (explain.py).
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from raftcoord.api.answers import DAMAGE, ROW_OR_NONE, Codec, DamageRow, Row, UnreadableAnswer, is_time_ms
from raftcoord.types import State


class StepKind(enum.StrEnum):
    """A step of a transaction, or of one of its branches. The values are on the wire. Never change them."""

    SUBMITTED = "submitted"
    ASKED = "asked"
    VOTED = "voted"
    DECIDED = "decided"
    SENT = "sent"
    POSTPONED = "postponed"
    ACKNOWLEDGED = "acknowledged"
    DAMAGED = "damaged"


BY: Final = "; by "
"""Separates the branches from the name of the caller, if known, in the detail of SUBMITTED."""

NO_VOTE: Final = "none: "
"""The detail of VOTED begins with this if no vote arrived. The reason follows."""


class TraceStep(NamedTuple):
    """A step that happened at ``first_ms``, and ``times`` times until ``last_ms`` (Unix time, ms, by that
    node's clock).

    ``branch``: "" if it concerns the whole transaction; ``detail``: of the last time.
    """

    kind: StepKind
    branch: str
    first_ms: int
    last_ms: int
    times: int
    detail: str


class Leadership(NamedTuple):
    """From ``at_ms`` on, the node saw this leader; "": none."""

    at_ms: int
    leader: str
    term: int


class Trace(NamedTuple):
    """Everything that one node remembers of a transaction. ``now_ms``: the node's clock when it answered.

    ``since_ms``: earlier steps may be forgotten; ``clocks``: how far the clocks of other nodes are ahead (ms); ``row``:
    as in the answer to ``show``; ``connected``: branches whose participants are connected to this node; ``resources``:
    branches that are databases; ``unseen``: periods in which the node did not run, or could not store its steps.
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


def _step(value: Any) -> TraceStep:
    match value:
        case [str(kind), str(branch), first_ms, last_ms, int(times), str(detail)] if (
            kind in _KINDS and is_time_ms(first_ms) and is_time_ms(last_ms)
        ):
            return TraceStep(StepKind(kind), branch, first_ms, last_ms, times, detail)
    raise UnreadableAnswer(value)


def _leadership(value: Any) -> Leadership:
    match value:
        case [at_ms, str(leader), int(term)] if is_time_ms(at_ms):
            return Leadership(at_ms, leader, term)
    raise UnreadableAnswer(value)


def _span(value: Any) -> tuple[int, int]:
    match value:
        case [from_ms, until_ms] if is_time_ms(from_ms) and is_time_ms(until_ms):
            return from_ms, until_ms
    raise UnreadableAnswer(value)


def _text(value: Any) -> str:
    if type(value) is str:
        return value
    raise UnreadableAnswer(value)


def _clocks(value: dict[Any, Any]) -> dict[str, int]:
    if all(type(name) is str and type(ahead) is int and is_time_ms(abs(ahead)) for name, ahead in value.items()):
        return value
    raise UnreadableAnswer(value)


def _read(result: Any) -> Trace:
    unseen = result.get("unseen", []) if isinstance(result, dict) else []  # older nodes do not send it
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
        } if is_time_ms(now_ms) and is_time_ms(since_ms) and isinstance(unseen, list):
            return Trace(
                node,
                now_ms,
                since_ms,
                list(map(_step, steps)),
                list(map(_leadership, leaders)),
                _clocks(clocks),
                ROW_OR_NONE.read(row),
                list(map(DAMAGE.read, damages)),
                list(map(_text, connected)),
                list(map(_text, resources)),
                list(map(_span, unseen)),
            )
    raise UnreadableAnswer(result)


def _write(trace: Trace) -> dict[str, Any]:
    return {**trace._asdict(), "damages": list(map(DAMAGE.write, trace.damages))}


_KINDS: Final = frozenset(StepKind)
TRACE: Final[Codec[Trace]] = Codec(_read, _write)


# -- votes --------------------------------------------------------------------------------------------------------

NOT_KNOWN: Final = "not known"


class BranchVote(NamedTuple):
    """A branch's answer to the prepare request.

    ``vote``: "yes", "no", "read-only", "none" (it did not answer), "not asked", or "not known". ``reason``: of the
    vote, or "".
    """

    branch: str
    vote: str
    reason: str

    def text(self) -> str:
        """The vote as text for people."""
        if self.vote == NOT_KNOWN and self.reason:
            return f"caused the abort: {self.reason}"
        return f"{self.vote}: {self.reason}" if self.reason else _CALLED.get(self.vote, self.vote)


_CALLED: Final = {
    "none": "no answer",
    "not asked": "not asked: the transaction was already decided",
    NOT_KNOWN: "no longer known",
}


def votes_of(row: Row | None, traces: Iterable[Trace]) -> list[BranchVote]:
    """The votes of all known branches. ``row``: the decision, if there is one; ``traces``: from all nodes.

    The node that ran the transaction remembers every vote. The ledger has less: for a COMMIT the branches that voted
    yes, and for an ABORT the reason, its cause, and the branches that may have prepared. Votes are not inferred
    from an abort.
    """
    causes = {row["branch"]: row["reason"]} if row and row["branch"] else {}
    called: dict[str, BranchVote] = {}
    for trace in traces:
        for step in trace.steps:
            if step.kind is StepKind.VOTED:
                called[step.branch] = BranchVote(step.branch, *step.detail.partition(NO_VOTE[-2:])[::2])
            elif step.kind is StepKind.ASKED:
                called.setdefault(step.branch, BranchVote(step.branch, "none", ""))
        submitted = next((step for step in trace.steps if step.kind is StepKind.SUBMITTED), None)
        if submitted is not None:
            yes = row["branches"] if row and row["state"] is State.COMMITTED else ()
            return list(_remembered(trace, submitted, yes, causes))
    recorded = {} if row is None else {each.branch: each for each in _recorded(row, causes)}
    proven = {name: each for name, each in recorded.items() if each.vote != NOT_KNOWN}
    return list((recorded | called | proven).values())


def _remembered(
    trace: Trace, submitted: TraceStep, yes: Collection[str], causes: dict[str, str]
) -> Iterator[BranchVote]:
    """From the node that ran the transaction. ``yes``: the branches of the recorded COMMIT."""
    asked = {step.branch for step in trace.steps if step.kind is StepKind.ASKED}
    voted = {step.branch: step.detail for step in trace.steps if step.kind is StepKind.VOTED}
    saw_its_end = any(step.kind is StepKind.DECIDED for step in trace.steps)
    was_killed = not saw_its_end and any(until_ms >= submitted.first_ms for _, until_ms in trace.unseen)
    for branch in submitted.detail.partition(BY)[0].split(", "):
        if branch in voted:
            vote, _, reason = voted[branch].partition(NO_VOTE[-2:])
            yield BranchVote(branch, vote, reason)
        elif was_killed:
            yield BranchVote(branch, "yes" if branch in yes else NOT_KNOWN, causes.get(branch, ""))
        else:
            yield BranchVote(branch, "none" if branch in asked else "not asked", causes.get(branch, ""))


def _recorded(row: Row, causes: dict[str, str]) -> Iterator[BranchVote]:
    """From the ledger."""
    committed = row["state"] is State.COMMITTED
    for branch in dict.fromkeys((*row["branches"], *causes)):
        yield BranchVote(branch, "yes" if committed else NOT_KNOWN, causes.get(branch, ""))

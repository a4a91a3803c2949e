"""The answers that the clients got, and when.

The history has every call of every client, with the time before the call and the time after its return, on one clock
(``loop.time()``, seconds). Only these answers count as promises of the cluster. Nothing in it comes from a
node directly.
"""

from __future__ import annotations

import itertools
import json
import math
import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, NamedTuple

from raftcoord.errors import check
from raftcoord.tools.drills.orders import Order
from raftcoord.tools.history.operations import CallKind, Ending, RecordedCall
from raftcoord.types import Answer, State, TxId

Op = Literal["submit", "resolve"]
Certainty = Literal["known", "unknown", "not attempted"]

_ENDINGS: Final[dict[Certainty, Ending]] = {
    "known": Ending.ANSWERED,
    "unknown": Ending.OPEN,
    "not attempted": Ending.NOT_ATTEMPTED,
}


class Told(NamedTuple):
    """One answer to one client. ``state``: COMMITTED or ABORTED if ``certainty`` is "known", else None.

    "unknown": the call ended in doubt. "not attempted": the error promises that nothing was done. ``reason``: of the
    abort, or the error. ``term``, ``index``: the place of the decision in the log; 0 if not known.
    """

    txid: TxId
    client: int
    op: Op
    called_s: float
    returned_s: float
    certainty: Certainty
    state: State | None
    reason: str = ""
    term: int = 0
    index: int = 0  # type: ignore[assignment]

    def resolved(self, answer: Answer) -> Told:
        """The same with the outcome in ``answer``, if it is final."""
        if not answer.final:
            return self
        return self._replace(
            certainty="known", state=answer.state, reason=answer.reason, term=answer.term, index=answer.index
        )

    def operation(self) -> RecordedCall:
        """The same for the history checker."""
        ending = _ENDINGS[self.certainty]
        return RecordedCall(
            self.client,
            CallKind(self.op),
            self.txid,
            self.called_s,
            None,
            self.returned_s,
            ending,
            self.state,
            self.term,
            self.index,
        )


def operations(attempts: Iterable[TxId], told: Iterable[Told]) -> list[RecordedCall]:
    """Every submit and resolve of the clients.

    A submit that never returned is open, and counts as called before all others.
    """
    recorded = [answer.operation() for answer in told]
    returned = {operation.txid for operation in recorded if operation.kind is CallKind.SUBMIT}
    recorded += [RecordedCall("?", CallKind.SUBMIT, txid, -math.inf) for txid in attempts if txid not in returned]
    return recorded


class History:
    """The answers to all clients of a run, in the order of the returns."""

    def __init__(self) -> None:
        self.attempts: dict[TxId, Order] = {}
        """The order of each transaction, from before its submit on."""
        self.told: list[Told] = []
        self.committed = 0
        """Answers that said COMMITTED."""
        self.last_commit_s = -math.inf
        """When the last of them returned."""
        self.longest_pause_s = 0.0
        """The largest gap between the returns of two successive commits (seconds)."""
        self._doubtful: dict[TxId, None] = {}

    def begin(self, txid: TxId, order: Order) -> None:
        """A client is about to submit ``order`` as ``txid``."""
        check(txid not in self.attempts, f"txid {txid} is submitted twice by the drill")
        self.attempts[txid] = order
        self._doubtful[txid] = None

    def add(self, told: Told) -> None:
        check(told.txid in self.attempts, f"an answer for txid {told.txid}, which was never submitted")
        self.told.append(told)
        if told.certainty != "unknown":
            self._doubtful.pop(told.txid, None)
        if told.state is State.COMMITTED:
            if self.committed:
                self.longest_pause_s = max(self.longest_pause_s, told.returned_s - self.last_commit_s)
            self.committed += 1
            self.last_commit_s = told.returned_s

    def doubtful(self) -> tuple[TxId, ...]:
        """Transactions without a known outcome: no answer yet, or only answers in doubt."""
        return tuple(self._doubtful)

    def commits(self) -> Iterator[Told]:
        """The answers that said COMMITTED, in the order of the returns."""
        return (told for told in self.told if told.state is State.COMMITTED)

    def latencies_ms(self) -> list[float]:
        """How long each committed submit took its client (ms), in the order of the returns."""
        return [(told.returned_s - told.called_s) * 1000 for told in self.commits() if told.op == "submit"]

    def first_commit_after(self, answers: int, term: int) -> float | None:
        """When the first commit of a later term than ``term`` returned, without the first ``answers`` answers."""
        later = itertools.islice(self.told, answers, None)
        return next((told.returned_s for told in later if told.state is State.COMMITTED and told.term > term), None)

    def write(self, path: Path) -> None:
        """Write the history as JSON lines, one for each answer, for the analysis of a broken promise."""
        with path.open("w", encoding="utf-8") as file:
            for told in self.told:
                row = told._asdict() | {
                    "txid": str(told.txid),
                    "state": str(told.state) if told.state is not None else None,
                }
                row["order_id"] = self.attempts[told.txid].order_id
                file.write(json.dumps(row) + "\n")


def percentile(values: Sequence[float], percent: float) -> float:
    """The smallest of ``values`` that at least ``percent`` (0 to 100) of them do not exceed; NaN if there are none."""
    if not values:
        return math.nan
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


# -- the course of a trial over time, in seconds since its beginning ---------------------------------------------------


STEP_S: Final = 0.5
STEPS_MAX: Final = 600
"""Points of a plot. A longer trial has longer steps."""

CAUSES_MAX: Final = 12
"""How many causes of aborts are counted separately. The others are counted together."""

CAUSE_LENGTH_MAX: Final = 160
BEFORE: Final = "before faults"
DURING: Final = "during faults"
_ASIDE: Final = re.compile(r"\s*\([^()]*\)")
_DETAIL: Final = re.compile(r"'[^']*'|\b[0-9]+(?:[.,:][0-9]+)*")


class Stretch(NamedTuple):
    """A time from ``start_s`` to ``end_s``."""

    start_s: float
    end_s: float


class PhaseLatency(NamedTuple):
    """The latency of the commits in a phase; NaN if there are none."""

    phase: str
    commits: int
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True, slots=True)
class Timeline:
    """One value for each step of ``step_s``. ``in_flight``, ``in_doubt``: the maximum in the step.

    ``in_doubt``: branches that voted yes and have no outcome yet; NaN if they were not counted in the step.
    ``leaders``: when the first commit under each new leader returned.
    """

    step_s: float
    commits_per_s: Sequence[float]
    p50_ms: Sequence[float]
    p99_ms: Sequence[float]
    in_flight: Sequence[int]
    in_doubt: Sequence[float]
    leaders: Sequence[float]
    faults: Sequence[Stretch]
    longest_pause: Stretch | None
    phases: Sequence[PhaseLatency]
    aborts: Sequence[tuple[str, int]]

    @property
    def duration_s(self) -> float:
        return self.step_s * len(self.commits_per_s)


def timeline(
    told: Iterable[Told], faults: Sequence[Stretch], began_s: float, in_doubt: Iterable[tuple[float, int]] = ()
) -> Timeline | None:
    """The timeline of a trial that began at ``began_s`` on the clients' clock; None if nothing was submitted.

    ``in_doubt``: pairs of a time and the number of branches in doubt.
    """
    submits = [
        each._replace(called_s=each.called_s - began_s, returned_s=each.returned_s - began_s)
        for each in told
        if each.op == "submit"
    ]
    if not submits:
        return None
    commits = sorted((each for each in submits if each.state is State.COMMITTED), key=lambda each: each.returned_s)
    end_s = max(each.returned_s for each in submits)
    step_s = STEP_S * max(1, math.ceil(end_s / STEP_S / STEPS_MAX))
    count = max(1, math.floor(end_s / step_s))  # only whole steps: a part of one would look like a loss of speed
    latencies: list[list[float]] = [[] for _ in range(count)]
    for each in commits:
        if (step := int(each.returned_s / step_s)) < count:
            latencies[step].append(_latency_ms(each))
    return Timeline(
        step_s,
        [len(step) / step_s for step in latencies],
        [percentile(step, 50) for step in latencies],
        [percentile(step, 99) for step in latencies],
        _in_flight(submits, step_s, count),
        _sampled(in_doubt, step_s, count),
        _leaders(commits),
        faults,
        _longest_pause(commits),
        _phases(commits, faults),
        _aborts(submits),
    )


def cause(reason: str) -> str:
    """The reason without parentheses, quoted names and numbers, so that aborts of one kind have the same text."""
    return _DETAIL.sub("…", _ASIDE.sub("", reason)).strip()[:CAUSE_LENGTH_MAX] or "no reason was given"


def _latency_ms(told: Told) -> float:
    return (told.returned_s - told.called_s) * 1000


def latency_during_faults(made: Timeline | None) -> dict[str, float]:
    """The p99 latency of the commits during faults, and of those before the first fault, as figures of a report."""
    phases = () if made is None else made.phases
    found = {phase.phase: phase.p99_ms for phase in phases if phase.commits}
    if DURING not in found:
        return {}
    figures = {"commit_latency_during_faults_ms_p99": found[DURING]}
    return figures | ({"commit_latency_before_faults_ms_p99": found[BEFORE]} if BEFORE in found else {})


def _leaders(commits: Iterable[Told]) -> list[float]:
    """A later term has another leader, or the same one again."""
    found: list[float] = []
    last = 0
    for each in commits:
        if each.term > last:
            found += [each.returned_s] if last else []
            last = each.term
    return found


def _sampled(samples: Iterable[tuple[float, int]], step_s: float, count: int) -> list[float]:
    """The maximum in each step."""
    most = [math.nan] * count
    for at_s, value in samples:
        if (step := int(at_s / step_s)) < count:
            most[step] = value if math.isnan(most[step]) else max(most[step], value)
    return most


def _in_flight(submits: Iterable[Told], step_s: float, count: int) -> list[int]:
    end_s = count * step_s
    both = (change for each in submits for change in ((each.called_s, 1), (each.returned_s, -1)))
    changes = sorted(change for change in both if change[0] < end_s)
    most, now = [0] * count, 0
    step = 0
    for at_s, change in changes:
        while step < int(at_s / step_s):
            step += 1
            most[step] = now
        now += change
        most[step] = max(most[step], now)
    return most


def _longest_pause(commits: Sequence[Told]) -> Stretch | None:
    pauses = (Stretch(one.returned_s, other.returned_s) for one, other in itertools.pairwise(commits))
    return max(pauses, key=lambda pause: pause.end_s - pause.start_s, default=None)


def _phases(commits: Iterable[Told], faults: Sequence[Stretch]) -> list[PhaseLatency]:
    """A commit that was open at any time during a fault belongs to that phase."""
    first_s = min((fault.start_s for fault in faults), default=math.inf)
    latencies: dict[str, list[float]] = {BEFORE: [], DURING: [], "after faults": []}
    for each in commits:
        if any(each.called_s <= fault.end_s and each.returned_s >= fault.start_s for fault in faults):
            phase = DURING
        else:
            phase = BEFORE if each.returned_s < first_s else "after faults"
        latencies[phase].append(_latency_ms(each))
    return [PhaseLatency(phase, len(ms), percentile(ms, 50), percentile(ms, 99)) for phase, ms in latencies.items()]


def _aborts(submits: Collection[Told]) -> list[tuple[str, int]]:
    """Transactions that were not committed, by cause, the most frequent first."""
    ends = {"known": "", "unknown": "in doubt: ", "not attempted": "not attempted: "}
    causes = Counter(
        ends[each.certainty] + cause(each.reason) for each in submits if each.state is not State.COMMITTED
    ).most_common()
    rest = sum(count for _, count in causes[CAUSES_MAX:])
    return [*causes[:CAUSES_MAX], *([("other causes", rest)] if rest else [])]

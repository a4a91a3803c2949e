"""Records the responses that clients receive during a trial, and builds a timeline from them.

Each call is recorded with its start and end time on a single clock (``loop.time()``, in seconds). The audit checks the
cluster against these responses. Nothing in the history is read directly from a node.
"""

import itertools
import json
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal, NamedTuple

from raftcoord.errors import check
from raftcoord.tools.drills.rig.orders import Order
from raftcoord.tools.history.operations import CallKind, CallStatus, RecordedCall
from raftcoord.types import Answer, State, TxId

Op = Literal["submit", "resolve"]
Certainty = Literal["known", "unknown", "not attempted"]

_ENDING_BY_CERTAINTY: Final[dict[Certainty, CallStatus]] = {
    "known": CallStatus.ANSWERED,
    "unknown": CallStatus.OPEN,
    "not attempted": CallStatus.NOT_ATTEMPTED,
}


class Told(NamedTuple):
    """A response that a client received.

    Attributes:
        certainty: "known" if the call returned an outcome, "unknown" if it ended in doubt, and "not attempted" if its
            error guarantees that nothing was done.
        state: COMMITTED or ABORTED if the outcome is known, otherwise None.
        reason: The abort reason or error message.
        term, index: The decision's log position, or 0 if unknown.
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

    def with_outcome(self, answer: Answer) -> Told:
        """Return a copy with the outcome from ``answer``, or this response unchanged if ``answer`` is not final."""
        if not answer.final:
            return self
        return self._replace(
            certainty="known", state=answer.state, reason=answer.reason, term=answer.term, index=answer.index
        )

    def to_recorded_call(self) -> RecordedCall:
        """Convert this response to the history checker's format."""
        ending = _ENDING_BY_CERTAINTY[self.certainty]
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


def to_recorded_calls(attempts: Iterable[TxId], told: Iterable[Told]) -> list[RecordedCall]:
    """Return all submit and resolve calls in the history checker's format.

    A submit that never returned is recorded as still open. Its start time is unknown, so it is placed before all other
    calls.
    """
    recorded = [answer.to_recorded_call() for answer in told]
    returned = {operation.txid for operation in recorded if operation.kind is CallKind.SUBMIT}
    recorded += [RecordedCall("?", CallKind.SUBMIT, txid, -math.inf) for txid in attempts if txid not in returned]
    return recorded


class History:
    """The responses that all clients received during a run, in order of arrival."""

    def __init__(self) -> None:
        self.attempts: dict[TxId, Order] = {}
        """The payment order for each txid, recorded before the transaction is submitted."""
        self.keys: dict[TxId, str] = {}
        """The key for each txid of a user's workload, recorded with its outcome."""
        self.responses: list[Told] = []
        self.committed = 0
        """Number of COMMITTED responses."""
        self.last_commit_s = -math.inf
        """Arrival time of the latest COMMITTED response."""
        self.longest_pause: Interval | None = None
        """The longest gap between two consecutive COMMITTED responses, or the longest failover if that is longer."""
        self._in_doubt: dict[TxId, None] = {}

    @property
    def longest_pause_s(self) -> float:
        """The length of ``longest_pause``, or 0 if there is none."""
        return 0.0 if self.longest_pause is None else self.longest_pause.end_s - self.longest_pause.start_s

    def record_pause(self, pause: Interval) -> None:
        """Record a time in which nothing new was committed."""
        if pause.end_s - pause.start_s > self.longest_pause_s:
            self.longest_pause = pause

    def record_attempt(self, txid: TxId, order: Order) -> None:
        """Record that a client is about to submit ``order`` as ``txid``."""
        check(txid not in self.attempts, f"txid {txid} is submitted twice by the drill")
        self.attempts[txid] = order
        self._in_doubt[txid] = None

    def add(self, told: Told) -> None:
        is_submitted = told.txid in self.attempts or told.txid in self.keys
        check(is_submitted, f"an answer for txid {told.txid}, which was never submitted")
        self.responses.append(told)
        if told.certainty != "unknown":
            self._in_doubt.pop(told.txid, None)
        if told.state is State.COMMITTED:
            if self.committed:
                self.record_pause(Interval(self.last_commit_s, told.returned_s))
            self.committed += 1
            self.last_commit_s = told.returned_s

    def in_doubt_txids(self) -> tuple[TxId, ...]:
        """Return the transactions that have no response yet, or only in-doubt responses."""
        return tuple(self._in_doubt)

    def commits(self) -> Iterator[Told]:
        """Yield the COMMITTED responses in order of arrival."""
        return (told for told in self.responses if told.state is State.COMMITTED)

    def latencies_ms(self) -> list[float]:
        """Return the latency of each committed submit, in order of arrival."""
        return [(told.returned_s - told.called_s) * 1000 for told in self.commits() if told.op == "submit"]

    def first_commit_after(self, answers: int, term: int) -> float | None:
        """Return the arrival time of the first commit in a term later than ``term``, or None if there is none.

        ``answers`` is the number of responses to skip at the start of the history.
        """
        later = itertools.islice(self.responses, answers, None)
        return next((told.returned_s for told in later if told.state is State.COMMITTED and told.term > term), None)

    def write(self, path: Path) -> None:
        """Write one JSON line per response, for use in debugging a violation."""
        with path.open("w", encoding="utf-8") as file:
            for told in self.responses:
                row = told._asdict() | {
                    "txid": str(told.txid),
                    "state": str(told.state) if told.state is not None else None,
                }
                if told.txid in self.keys:
                    row["key"] = self.keys[told.txid]
                else:
                    row["order_id"] = self.attempts[told.txid].order_id
                file.write(json.dumps(row) + "\n")


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile (0 to 100) of ``values``, or NaN if there are no values."""
    if not values:
        return math.nan
    ordered = sorted(values)
    return ordered[max(0, math.ceil(len(ordered) * percent / 100) - 1)]


# -- timeline (times are seconds since the start of the trial) ---------------------------------------------------------


STEP_S: Final = 0.5
STEPS_MAX: Final = 600
"""Maximum number of points in a plot. Longer trials use longer steps."""

BEFORE_FAULTS: Final = "before faults"
DURING_FAULTS: Final = "during faults"


class Interval(NamedTuple):
    """A time interval, in seconds."""

    start_s: float
    end_s: float


class PhaseLatency(NamedTuple):
    """Commit latency before, during or after faults. The percentiles are NaN if nothing committed."""

    phase: str
    commits: int
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True, slots=True)
class Timeline:
    """Time series for a trial, with one value per ``step_s`` seconds.

    Attributes:
        in_flight: The peak number of open transactions in each step.
        in_doubt: The peak number of prepared branches without an outcome, or NaN for a step without samples.
        leaders: The arrival time of the first commit under each new leader.
    """

    step_s: float
    commits_per_s: Sequence[float]
    p50_ms: Sequence[float]
    p99_ms: Sequence[float]
    in_flight: Sequence[int]
    in_doubt: Sequence[float]
    leaders: Sequence[float]
    faults: Sequence[Interval]
    longest_pause: Interval | None
    phases: Sequence[PhaseLatency]

    @property
    def duration_s(self) -> float:
        return self.step_s * len(self.commits_per_s)


def build_timeline(
    told: Iterable[Told], faults: Sequence[Interval], began_s: float, in_doubt: Iterable[tuple[float, int]] = ()
) -> Timeline | None:
    """Build the timeline of a trial, or return None if nothing was submitted.

    ``began_s`` is the start time on the clients' clock. ``in_doubt`` holds (time, in-doubt branch count) samples.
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
    count = max(1, math.floor(end_s / step_s))  # a partial last step would look like a drop in throughput
    latencies: list[list[float]] = [[] for _ in range(count)]
    for each in commits:
        if (step := int(each.returned_s / step_s)) < count:
            latencies[step].append(_latency_ms(each))
    return Timeline(
        step_s,
        [len(step) / step_s for step in latencies],
        [percentile(step, 50) for step in latencies],
        [percentile(step, 99) for step in latencies],
        _peak_in_flight(submits, step_s, count),
        _max_per_step(in_doubt, step_s, count),
        _leader_change_times(commits),
        faults,
        _find_longest_commit_gap(commits),
        _latency_by_phase(commits, faults),
    )


def _latency_ms(told: Told) -> float:
    return (told.returned_s - told.called_s) * 1000


def latency_during_faults(made: Timeline | None) -> dict[str, float]:
    """Return the p99 commit latency during faults and before the first fault, as report figures.

    The result is empty if nothing committed during a fault.
    """
    phases = () if made is None else made.phases
    found = {phase.phase: phase.p99_ms for phase in phases if phase.commits}
    if DURING_FAULTS not in found:
        return {}
    figures = {"commit_latency_during_faults_ms_p99": found[DURING_FAULTS]}
    return figures | ({"commit_latency_before_faults_ms_p99": found[BEFORE_FAULTS]} if BEFORE_FAULTS in found else {})


def _leader_change_times(commits: Iterable[Told]) -> list[float]:
    """Return the time of the first commit after each term change, even if the same node was re-elected."""
    found: list[float] = []
    last = 0
    for each in commits:
        if each.term > last:
            found += [each.returned_s] if last else []
            last = each.term
    return found


def _max_per_step(samples: Iterable[tuple[float, int]], step_s: float, count: int) -> list[float]:
    """Return the largest sample in each step, or NaN for a step without samples."""
    most = [math.nan] * count
    for at_s, value in samples:
        if (step := int(at_s / step_s)) < count:
            most[step] = value if math.isnan(most[step]) else max(most[step], value)
    return most


def _peak_in_flight(submits: Iterable[Told], step_s: float, count: int) -> list[int]:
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


def _find_longest_commit_gap(commits: Sequence[Told]) -> Interval | None:
    pauses = (Interval(one.returned_s, other.returned_s) for one, other in itertools.pairwise(commits))
    return max(pauses, key=lambda pause: pause.end_s - pause.start_s, default=None)


def _latency_by_phase(commits: Iterable[Told], faults: Sequence[Interval]) -> list[PhaseLatency]:
    """Group commit latencies by phase. A commit that overlaps a fault at all counts as "during faults"."""
    first_s = min((fault.start_s for fault in faults), default=math.inf)
    latencies: dict[str, list[float]] = {BEFORE_FAULTS: [], DURING_FAULTS: [], "after faults": []}
    for each in commits:
        if any(each.called_s <= fault.end_s and each.returned_s >= fault.start_s for fault in faults):
            phase = DURING_FAULTS
        else:
            phase = BEFORE_FAULTS if each.returned_s < first_s else "after faults"
        latencies[phase].append(_latency_ms(each))
    return [PhaseLatency(phase, len(ms), percentile(ms, 50), percentile(ms, 99)) for phase, ms in latencies.items()]

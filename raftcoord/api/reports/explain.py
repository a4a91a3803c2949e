"""Builds the explanation and timeline for ``txn why`` from every node's trace of a transaction.

The explanation gives the cause, the next step, and any missing information. Only recorded outcomes are reported as
outcomes.

Each node reports events by its own clock, together with its peers' clock offsets. All times are converted to one
reference clock. The conversion is accurate only to a few milliseconds, so events caused by the decision are explicitly
sorted after it. Other events from the same node keep their order.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftcoord._internal.abort_reasons import LOST_CODE
from raftcoord.api.answers import DamageRow, Row
from raftcoord.api.messages.keys import BoundKey, describe_gap
from raftcoord.api.messages.tracing import (
    NO_VOTE,
    BranchVote,
    StepKind,
    Trace,
    TraceStep,
    collect_votes,
    find_coordinator,
)
from raftcoord.api.reports.problems import START_RESOLVER_ADVICE, Problem, ProblemKind
from raftcoord.api.reports.times import format_duration, format_timestamp
from raftcoord.core.participant import FAILING_OUTCOME_ADVICE
from raftcoord.errors import AbortCause, RaftcoordError
from raftcoord.types import Answer, State, TxId

_LISTED_BRANCHES_MAX: Final = 5
_SKEW_WARNING_MS: Final = 50
"""The smallest clock skew that the explanation mentions (ms)."""

_COMPLETION_MARGIN_MS: Final = 1_000
"""An upper bound on the usual delay between a decision and the last event that it causes (ms)."""

_FAR_FUTURE_MS: Final = 1 << 62
_NO_LEADER_CAUSE: Final = (
    "it may have finished, but there is no leader among the nodes that respond, so that is not recorded. Check the "
    "nodes first: raftcoord status."
)


class Moment(NamedTuple):
    """A timeline entry.

    ``at_ms`` is Unix time, and ``node`` is empty for entries from the ledger. Diagrams use ``kind`` (a StepKind, or ""
    for other events) and ``branch`` ("" for events of the whole transaction).
    """

    at_ms: int
    node: str
    text: str
    kind: str = ""
    branch: str = ""


class Why(NamedTuple):
    """The explanation of a transaction's state.

    ``unknown`` describes missing information. ``state`` is None if the state could not be determined.
    """

    txid: TxId
    state: State | None
    sentences: list[str]
    timeline: list[Moment]
    unknown: list[str]
    votes: list[BranchVote]

    def about(self, branch: str) -> str:
        """Return the sentence that explains why ``branch`` is outstanding, or "" if there is none.

        Such a sentence begins with the branch's name.
        """
        return next((sentence for sentence in self.sentences if sentence.startswith(f"{branch} ")), "")

    def to_json(self) -> dict[str, Any]:
        return {
            "txid": str(self.txid),
            "state": None if self.state is None else self.state.name,
            "why": " ".join(self.sentences),
            "timeline": [moment._asdict() for moment in self.timeline],
            "unknown": self.unknown,
            "votes": [vote._asdict() for vote in self.votes],
        }


def explain_transaction(
    txid: TxId,
    responses: Mapping[str, Trace | RaftcoordError],
    answer: Answer | RaftcoordError | None,
    problems: Sequence[Problem] = (),
) -> Why:
    """Explain a transaction from each node's trace or error.

    ``answer`` is the ``status`` response, which is used if no node has a decision. ``problems`` lists the current
    database and participant problems.
    """
    traces = [each for each in responses.values() if isinstance(each, Trace)]
    silent = [f"{name} does not answer: {each}" for name, each in responses.items() if isinstance(each, RaftcoordError)]
    if not traces:
        return Why(txid, None, ["No node responded to the query about this transaction."], [], silent, [])
    # The trace of a follower that has lost a majority can still name the dead leader.
    leaders = {trace.leaders[-1].leader for trace in traces if trace.leaders} - {""}
    has_leader = any(not isinstance(responses.get(name), RaftcoordError) for name in leaders)
    return _ExplanationBuilder(txid, traces, silent, answer, problems, has_leader=has_leader).build()


def describe_abort(row: Row) -> str:
    """Return the reason for an abort, after the name of the branch that caused it unless the reason has that name."""
    reason: str = row["reason"] or "no reason was given"
    branch = row["branch"]
    return f"{branch}: {reason}" if branch and branch not in re.split(r"[\s:,']+", reason) else reason


def describe_missing_binding(found: BoundKey) -> str:
    """Return why the ledger may lack the key of a submit that has not expired, or "" if it has them all."""
    if not found.is_supported:
        return "The cluster stores no keys before `raftcoord upgrade`"
    if found.gap is not None:
        return f"The ledger may lack this key, because {describe_gap(found.gap)}"
    return ""


class _ExplanationBuilder:
    def __init__(
        self,
        txid: TxId,
        traces: list[Trace],
        silent: list[str],
        answer: Answer | RaftcoordError | None,
        problems: Sequence[Problem],
        *,
        has_leader: bool,
    ) -> None:
        self._txid = txid
        self._traces = traces
        self._silent = silent
        self._answer = answer
        self._has_leader = has_leader
        # Skip disconnected participants and overdue work: the traces already show those that affect this transaction.
        skipped = (ProblemKind.NOT_CONNECTED, ProblemKind.CONNECTION_LIMIT)
        self._problems = [each for each in problems if each.kind not in skipped and not each.work]
        self._reference = max(traces, key=lambda trace: len(trace.clocks))  # the leader has every offset
        self._now_ms = self._reference.now_ms
        self._row = _find_decision(traces)

    def build(self) -> Why:
        timeline = self._build_timeline()
        unknown = [
            *self._silent,
            *self._describe_missing_start(),
            *self._describe_trace_gaps(),
            *self._describe_clock_skew(),
        ]
        votes = collect_votes(self._row, self._traces)
        if self._row is not None:
            row = self._row
            sentences = [
                *self._describe_outcome(row),
                *self._describe_outstanding(row),
                *self._describe_omitted_branches(row),
                *self._describe_closed_branches(row),
                *self._point_to_payload(row),
            ]
            return Why(self._txid, row["state"], sentences, timeline, unknown, votes)
        if isinstance(self._answer, Answer):
            return Why(
                self._txid, self._answer.state, list(self._describe_undecided(self._answer)), timeline, unknown, votes
            )
        why = "" if self._answer is None else f" ({self._answer})"
        sentence = f"The outcome is unknown, because a majority of the nodes is unreachable{why}."
        return Why(self._txid, None, [sentence], timeline, unknown, votes)

    # -- sentences ------------------------------------------------------------------------------------------------

    def _describe_outcome(self, row: Row) -> Iterator[str]:
        # A presumed abort was caused by a request for the outcome, not by the coordinator.
        at, by = format_timestamp(row["at_ms"]), "" if _is_presumed_abort(row) else self._find_coordinator()
        how = f"{at}{f' by {by}' if by else ''} in term {row['term']}"
        if row["state"] is State.COMMITTED:
            yield f"Committed at {how}."
        else:
            yield f"Aborted at {how}: {describe_abort(row)}."

    def _find_coordinator(self) -> str:
        """Return the coordinating node, or "" if a client was the coordinator or the trace has expired."""
        found = find_coordinator(self._traces)
        return "" if found is None else found[0].node

    def _describe_outstanding(self, row: Row) -> Iterator[str]:
        undos = row.get("undos") or []
        names = list(dict.fromkeys((*undos, *row["outstanding"])))
        finished = (self._find_damage(name) for name in row["branches"] if name not in names)
        damages = [damage for damage in finished if damage is not None]
        for damage in damages[:_LISTED_BRANCHES_MAX]:
            yield f"{damage.branch} has acknowledged it, but is damaged: {damage.what}."
        if not names:
            if row["branches"] and row["state"] is State.COMMITTED and not (row.get("closed") or damages):
                count = len(row["branches"])
                yield "Its branch has carried it out." if count == 1 else f"All {count} branches have carried it out."
            return
        for name in names[:_LISTED_BRANCHES_MAX]:
            if name in undos[1:]:
                yield f"{name} waits for the undo of the later step {undos[0]}."
            else:
                yield self._explain_open_branch(row, name)
        if len(names) > _LISTED_BRANCHES_MAX:
            yield f"{len(names) - _LISTED_BRANCHES_MAX} more branches have not acknowledged."
        if len(undos) > 1:
            yield (
                f"To undo the earlier steps without waiting for {undos[0]}, run raftcoord txn close {undos[0]} "
                f"{self._txid} --as YOUR-NAME --why REASON."
            )

    def _explain_open_branch(self, row: Row, name: str) -> str:
        damage = self._find_damage(name)
        if damage is not None:
            return (
                f"{name} cannot carry it out: {damage.what}. Compare its data with the outcome and correct it, then "
                f"run raftcoord txn acknowledge {self._txid} {name} --as YOUR-NAME."
            )
        late = f"{name} has not acknowledged for {format_duration(self._now_ms - row['at_ms'])}"
        for problem in self._problems:
            if name in problem.branches:
                return f"{late}. {problem.text}"
        if any(name in trace.resources for trace in self._traces):
            if not self._has_leader:
                return f"{late}: {_NO_LEADER_CAUSE}"
            if self._find_latest_step(StepKind.SENT, name):
                return (
                    f"{late}: it has joined the transaction, and the service's resolver must finish its branch. Check "
                    "that the service or its resolver is running, and see its log."
                )
            return (
                f"{late}: it is a database, so the program or a resolver must finish its branch. See raftcoord "
                "resource ls."
            )
        where = [trace.node for trace in self._traces if name in trace.connected]
        if not where:
            behind = [trace.node for trace in self._traces if _find_decision([trace]) is None]
            if behind:
                return (
                    f"{late}: it is not connected to a node that has the decision. {', '.join(behind)} has not "
                    "received it yet. Check the nodes first: raftcoord status."
                )
            but = " that answers" if self._silent else ""
            if self._find_coordinator() or name in self._find_called_participants():
                return f"{late}: it is not connected to any node{but}. Start it; it then gets the outcome at once."
            return (
                f"{late}: it is not connected to any node{but}. Start it if it is a participant. If it is a "
                f"database, {START_RESOLVER_ADVICE}."
            )
        return f"{late}: {self._explain_late_ack(name, where)}"

    def _explain_late_ack(self, name: str, where: list[str]) -> str:
        """Explain why a connected participant has not acknowledged the outcome."""
        postponed = self._find_latest_step(StepKind.POSTPONED, name)
        sent = self._find_latest_step(StepKind.SENT, name)
        if postponed is not None:
            count = f"{postponed.times} times, the last time" if postponed.times > 1 else "once,"
            return (
                f"it could not carry it out {count} because: {postponed.detail}. It gets the outcome again. "
                f"{FAILING_OUTCOME_ADVICE}."
            )
        if not self._has_leader:
            return _NO_LEADER_CAUSE
        if sent is not None:
            return f"it got the outcome at {format_timestamp(sent.last_ms)} and has not answered. Check its log."
        return f"it is connected to {', '.join(where)} and gets the outcome within seconds."

    def _find_called_participants(self) -> list[str]:
        """Return the participants called with ``tx.call`` that may have prepared."""
        votes = [] if self._find_coordinator() else collect_votes(None, self._traces)
        return [each.branch for each in votes if each.vote in ("yes", "none")]

    def _describe_omitted_branches(self, row: Row) -> Iterator[str]:
        """Describe the branches that the decision does not list.

        These branches must roll back, but the ledger does not wait for them.
        """
        postponed = {step.branch for trace in self._traces for step in trace.steps if step.kind is StepKind.POSTPONED}
        for name in sorted(postponed.union(self._find_called_participants()).difference(row["branches"])):
            if undone := self._find_latest_step(StepKind.ACKNOWLEDGED, name):
                yield f"{name} undid its part at {format_timestamp(undone.last_ms)}."
            elif (step := self._find_latest_step(StepKind.POSTPONED, name)) is None:
                yield f"{name} was called, and has not reported that it has undone its part."
            else:
                count = f"{step.times} times until" if step.times > 1 else "at"
                yield (
                    f"{name} could not carry it out {count} {format_timestamp(step.last_ms)}: "
                    f"{step.detail}. It tries again. {FAILING_OUTCOME_ADVICE}."
                )

    def _describe_closed_branches(self, row: Row) -> Iterator[str]:
        for closing in row.get("closed", ()):
            yield (
                f"{closing['who']} has closed {closing['branch']}, so the cluster does not wait for it "
                f"({closing['why']})."
            )

    def _point_to_payload(self, row: Row) -> Iterator[str]:
        """Yield the command that shows the payload, if a participant still has its branch. The nodes store none."""
        steps = [step for trace in self._traces for step in trace.steps]
        postponed = {step.branch for step in steps if step.kind is StepKind.POSTPONED}
        acknowledged = {step.branch for step in steps if step.kind is StepKind.ACKNOWLEDGED}
        participants = {step.branch for step in steps if step.kind is StepKind.ASKED}
        participants.update(name for trace in self._traces for name in trace.connected)
        waiting = [name for name in row["outstanding"] if name in participants and self._find_damage(name) is None]
        waiting += sorted(postponed.difference(row["branches"], acknowledged))
        if waiting:
            name = next((each for each in waiting if each in postponed), waiting[0])
            source = name if any(name in trace.connected for trace in self._traces) else f"{name}=URL"
            yield f"To see the payload of {name}, run: raftcoord participant prepared {source} --txid {self._txid}."

    def _describe_undecided(self, answer: Answer) -> Iterator[str]:
        if answer.state is State.FORGOTTEN:
            if answer.code == LOST_CODE:
                yield f"No outcome is known: {answer.reason}."
                return
            yield "It is older than the retention period: it was finished, or never committed."
            return
        running = [(trace, trace.row["running"]) for trace in self._traces if trace.row and trace.row.get("running")]
        if not running:
            yield (
                f"There is no outcome as of term {answer.term}, index {answer.index}, and no reachable node is "
                "running it."
            )
            if called := self._find_called_participants():
                yield f"Its program has called {', '.join(called)}, and is still running or has ended."
            yield (
                "If a participant has prepared it, its request for the outcome soon aborts it. To abort it now, run "
                f"this where the application runs: raftcoord txn resolve {self._txid}."
            )
            yield from (problem.text for problem in self._problems)  # any of these databases may have a prepared branch
            return
        trace, progress = running[0]
        submitted = _find_step(trace, StepKind.SUBMITTED)
        since = f" for {format_duration(trace.now_ms - submitted.first_ms)}" if submitted else ""
        if waits_for := progress.get("waits_for"):
            yield (
                f"Not decided yet: {trace.node} has run it{since} and waits for {waits_for}. "
                "It has not asked any participant for a vote yet."
            )
            return
        waits = [
            f"{name} ({ballot})" for name, ballot in progress["ballots"].items() if ballot in ("asked", "not connected")
        ]
        what = f"waits for the vote of {', '.join(waits)}" if waits else "waits for its outcome to be recorded"
        yield f"Not decided yet: {trace.node} has run it{since} and {what}."

    # -- what is known --------------------------------------------------------------------------------------------

    def _find_damage(self, name: str) -> DamageRow | None:
        found = (damage for trace in self._traces for damage in trace.damages)
        return next((each for each in found if each.branch == name and not each.acknowledged_by), None)

    def _find_latest_step(self, kind: StepKind, branch: str) -> TraceStep | None:
        found = [
            self._to_reference_time(trace, step) for trace in self._traces if (step := _find_step(trace, kind, branch))
        ]
        return max(found, key=lambda step: step.last_ms, default=None)

    def _clock_offset_ms(self, trace: Trace) -> int | None:
        """Return how far the node's clock is ahead of the reference clock, or None if that was not measured."""
        if trace is self._reference:
            return 0
        if trace.node in self._reference.clocks:
            return self._reference.clocks[trace.node]
        behind_ms = trace.clocks.get(self._reference.node)
        return None if behind_ms is None else -behind_ms

    def _to_reference_time(self, trace: Trace, step: TraceStep) -> TraceStep:
        ahead_ms = self._clock_offset_ms(trace) or 0
        return step._replace(first_ms=step.first_ms - ahead_ms, last_ms=step.last_ms - ahead_ms)

    def _describe_clock_skew(self) -> Iterator[str]:
        for trace in self._traces:
            ahead_ms = self._clock_offset_ms(trace)
            ahead = ahead_ms or 0
            if ahead_ms is None and trace.steps:
                yield (
                    f"The clock of {trace.node} was not compared with that of {self._reference.node}: its "
                    "times may be off."
                )
            elif abs(ahead) >= _SKEW_WARNING_MS:
                yield (
                    f"The clock of {trace.node} is {format_duration(abs(ahead))} "
                    f"{'ahead' if ahead > 0 else 'behind'}; all "
                    f"times follow the clock of {self._reference.node}."
                )

    def _describe_missing_start(self) -> Iterator[str]:
        """If no node recorded the start of the transaction, yield a note that explains why."""
        row = self._row or {"at_ms": self._txid.ms, "reason": ""}
        kinds = {step.kind for trace in self._traces for step in trace.steps}
        if kinds & {StepKind.SUBMITTED, StepKind.ASKED} or (StepKind.DECIDED in kinds and not _is_presumed_abort(row)):
            return
        since_ms = max(trace.since_ms for trace in self._traces)
        # The txid's timestamp comes from the client's clock, which may be ahead.
        began_ms = min(self._txid.ms, row["at_ms"])
        if self._silent or began_ms < since_ms or any(self._describe_trace_gaps()):
            how = "began" if kinds else "ran"
            yield (
                f"No reachable node has a record of how it {how}; their history starts at {format_timestamp(since_ms)}."
            )
        elif _is_presumed_abort(row):
            yield (
                "No reachable node recorded its start: a program ran it itself, or the node that ran it was restarted."
            )
        elif not kinds and self._row is not None:
            yield "A program ran it over its own connections; the nodes only recorded the decision."

    def _describe_trace_gaps(self) -> Iterator[str]:
        """Describe the periods during the transaction when a node was down or could not store its trace."""
        steps = [self._to_reference_time(trace, step) for trace in self._traces for step in trace.steps]
        row = self._row or {"at_ms": self._txid.ms, "branches": [], "outstanding": ["its votes"]}
        whole = {(StepKind.SUBMITTED, ""), *((StepKind.ACKNOWLEDGED, branch) for branch in row["branches"])}
        is_open = bool(row["outstanding"])
        if not is_open and whole.issubset((step.kind, step.branch) for step in steps):
            return
        began_ms = min([row["at_ms"], *(step.first_ms for step in steps)])
        ended_ms = (
            _FAR_FUTURE_MS
            if is_open
            else max([row["at_ms"], *(step.last_ms for step in steps)]) + _COMPLETION_MARGIN_MS
        )
        for trace in self._traces:
            ahead_ms = self._clock_offset_ms(trace) or 0
            spans = [(from_ms - ahead_ms, until_ms - ahead_ms) for from_ms, until_ms in trace.unseen]
            found = [span for span in spans if span[0] <= ended_ms and span[1] >= began_ms]
            if found:
                first = " to ".join(map(format_timestamp, found[0]))
                more = f", and {len(found) - 1} times since," if len(found) > 1 else ""
                yield (f"{trace.node} has no history from {first}{more}: it was not running, or could not store it.")

    # -- the timeline ---------------------------------------------------------------------------------------------

    def _build_timeline(self) -> list[Moment]:
        before: list[Moment] = []
        after: list[Moment] = []
        decided: Moment | None = None
        for trace in self._traces:
            for step in trace.steps:
                moved = self._to_reference_time(trace, step)
                moment = Moment(
                    moved.first_ms, trace.node, _format_step(moved, self._row), step.kind.value, step.branch
                )
                if step.kind is StepKind.ASKED and not self._find_coordinator():
                    moment = moment._replace(text=f"{step.branch} is called")
                if step.kind is StepKind.SENT and step.branch in trace.resources and step.branch not in trace.connected:
                    moment = moment._replace(text=f"the caller waits for the resolver of {step.branch}")
                if step.kind is StepKind.ACKNOWLEDGED and any(each[3:] == moment[3:] for each in after):
                    continue  # several nodes have received it
                if step.kind is StepKind.DECIDED:
                    decided = moment if decided is None or moment.at_ms < decided.at_ms else decided
                else:
                    (after if step.kind in _POST_DECISION_STEPS else before).append(moment)
        if decided is None and self._row is not None:
            decided = Moment(self._row["at_ms"], "", _format_decision(self._row), StepKind.DECIDED.value)
        if decided is not None:
            at_ms = decided.at_ms
            after = [moment._replace(at_ms=max(moment.at_ms, at_ms)) for moment in after]
            before += [*self._list_database_votes(at_ms), decided]
        found = [*before, *after, *self._list_operator_actions()]
        found += self._list_leader_changes(found)
        return sorted(found, key=lambda moment: moment.at_ms)

    def _list_database_votes(self, at_ms: int) -> Iterator[Moment]:
        """Yield a yes vote for each database in a committed transaction.

        Nodes do not see these votes, so each is given the time of the decision, ``at_ms``.
        """
        if self._row is not None and self._row["state"] is State.COMMITTED:
            for name in self._row["branches"]:
                if any(name in trace.resources for trace in self._traces):
                    who = "service" if self._find_latest_step(StepKind.SENT, name) else "program"
                    yield Moment(at_ms, "", f"{name} votes yes: the {who} has prepared it")

    def _list_operator_actions(self) -> Iterator[Moment]:
        """Yield a timeline entry for each branch that an operator closed."""
        for closing in (self._row or {}).get("closed", ()):
            yield Moment(closing["at_ms"], "", f"{closing['who']} closed {closing['branch']}: {closing['why']}")

    def _list_leader_changes(self, found: Iterable[Moment]) -> Iterator[Moment]:
        """Yield a timeline entry for each leader change during the transaction.

        Each entry has the earliest time at which any node observed the change.
        """
        times = [moment.at_ms for moment in found]
        is_open = self._row is None or bool(self._row["outstanding"])
        first_ms, last_ms = min(times, default=_FAR_FUTURE_MS), _FAR_FUTURE_MS if is_open else max(times, default=0)
        seen: dict[tuple[str, int], Moment] = {}
        for trace in self._traces:
            ahead_ms = self._clock_offset_ms(trace) or 0
            for at_ms, leader, term in trace.leaders:
                moment = Moment(at_ms - ahead_ms, trace.node, f"{leader} leads in term {term}")
                known = seen.get((leader, term))
                if leader and first_ms <= moment.at_ms <= last_ms and (known is None or moment.at_ms < known.at_ms):
                    seen[leader, term] = moment
        yield from seen.values()


_POST_DECISION_STEPS: Final = (StepKind.SENT, StepKind.POSTPONED, StepKind.ACKNOWLEDGED, StepKind.DAMAGED)


def _find_decision(traces: Iterable[Trace]) -> Row | None:
    """Return the recorded decision, or None if no node has one.

    Some nodes may lag, so the row with the fewest outstanding branches is used.
    """
    rows = [trace.row for trace in traces if trace.row and trace.row["state"] is not State.UNDECIDED]
    return min(rows, key=lambda row: len(row["outstanding"]), default=None)


def _is_presumed_abort(row: Row) -> bool:
    """Return whether the transaction was aborted because it was undecided when its outcome was requested."""
    return row.get("cause") == AbortCause.DECIDED_ELSEWHERE


def _find_step(trace: Trace, kind: StepKind, branch: str = "") -> TraceStep | None:
    return next((step for step in trace.steps if step.kind is kind and step.branch == branch), None)


def _format_decision(row: Row) -> str:
    return f"{row['state'].name} is recorded in term {row['term']}, index {row['index']}"


def _format_step(step: TraceStep, row: Row | None) -> str:
    again = f", {step.times} times until {format_timestamp(step.last_ms)}" if step.times > 1 else ""
    match step.kind:
        case StepKind.SUBMITTED:
            return f"submitted, for {step.detail}"
        case StepKind.ASKED:
            return f"{step.branch} is asked to prepare"
        case StepKind.VOTED:
            why = step.detail.removeprefix(NO_VOTE)
            return f"{step.branch} votes {why}" if why == step.detail else f"{step.branch} gives no vote: {why}"
        case StepKind.DECIDED:
            return step.detail if row is None else _format_decision(row)
        case StepKind.SENT:
            return f"{step.branch} gets {step.detail}{again}"
        case StepKind.POSTPONED:
            return f"{step.branch} cannot carry it out yet{again}: {step.detail}"
        case StepKind.ACKNOWLEDGED:
            return f"{step.branch} has carried it out"
        case StepKind.DAMAGED:
            return f"DAMAGE of {step.branch}: {step.detail}"

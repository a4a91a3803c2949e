"""A chronological trace of one simulation, for debugging a violation.

Tracing does not change a run: the observer draws no random numbers and schedules nothing, and the digest of the run
is the same.

    the simulation          faults, starts, kills, pauses, halts
    leaders                 the leader of each term
    clients                 requests and answers
    participants            votes, commits, aborts
    the log                 each committed entry, and when each node applies it
    the product's own log   level INFO and higher
"""

import logging
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from raftcoord.consensus.entries import decode_commands
from raftcoord.core.tables.cluster_id import SetClusterId
from raftcoord.core.tables.decisions import Complete, Decide
from raftcoord.core.tables.horizon import AdvanceHorizon
from raftcoord.core.tables.table import Command
from raftcoord.participants.interface import Abort, Commit, Prepare, Reply, Request
from raftcoord.telemetry.events import Applied, LeaderChanged, LedgerCopied
from raftcoord.tools.sim.faults.fault import Fault
from raftcoord.tools.sim.runs.simulation import Report, Settings, Simulation
from raftcoord.tools.sim.world.events import (
    AtNode,
    Began,
    Born,
    BranchAnswered,
    EntryCommitted,
    Logged,
    Noted,
    OutcomeMade,
)
from raftcoord.types import TxId, Vote, VoteKind

_HOST_SPECIFIC_TEXT: Final = re.compile(r"; [\d,]+ bytes are free on its disk(?=\.)")
"""Matches host-specific disk details in error messages, which would differ between runs."""

LINES_MAX: Final = 20_000
"""Maximum number of timeline lines per run. Later lines are dropped."""


class TimelineEntry(NamedTuple):
    """A timeline entry at virtual time ``at`` (s). Entries marked ``always`` appear in every transaction's view."""

    at: float
    who: str
    what: str
    txid: TxId | None = None
    always: bool = False

    def format_line(self, *, named: bool) -> str:
        """Format the line, including its txid if ``named`` is true."""
        about = f"  [{self.txid}]" if named and self.txid is not None and str(self.txid) not in self.what else ""
        return f"{self.at:9.4f}  {self.who:9} {self.what}{about}"


class TracedRun:
    """Runs a simulation and records its timeline."""

    def __init__(self, seed: int, settings: Settings, plan: Sequence[Fault] | None = None) -> None:
        self.lines: list[TimelineEntry] = []
        self._root = ""
        self._entries: dict[int, bytes] = {}
        """The committed entries, by index."""
        self._applied: dict[str, int] = {}
        """The last entry that each node has applied."""
        simulation = Simulation(seed, settings, plan=plan)
        simulation.observe(self._on_event)
        self.report = simulation.run()
        self._finish_timeline(self.report)

    def format_all(self) -> list[str]:
        """Return the full timeline as text lines."""
        return [line.format_line(named=True) for line in self.lines]

    def format_transaction(self, txid: TxId | None) -> list[str]:
        """Return the timeline of one transaction, together with faults, elections, starts and kills."""
        return [line.format_line(named=False) for line in self.lines if line.always or _is_about(line, txid)]

    def _finish_timeline(self, report: Report) -> None:
        if len(self.lines) >= LINES_MAX:
            self.lines.append(TimelineEntry(report.virtual_s, "timeline", f"ends after {LINES_MAX} lines", None, True))
        broken = report.violation
        if broken is not None:
            self.lines.append(TimelineEntry(report.virtual_s, "BROKEN", str(broken), broken.txid, True))

    def _on_event(self, at: float, acting: str, event: object) -> None:
        """Append the timeline lines for a simulation event (see world/events.py)."""
        for who, what, txid, always in self._describe_event(acting, event):
            if len(self.lines) < LINES_MAX:
                what = " ".join(what.replace(self._root, "").removeprefix(f"{who}: ").split())
                self.lines.append(TimelineEntry(at, who, _HOST_SPECIFIC_TEXT.sub("", what), txid, always))

    def _describe_event(self, acting: str, event: object) -> Iterable[tuple[str, str, TxId | None, bool]]:
        match event:
            case Began(root):
                self._root = f"{root}/"
            case Noted(who, what, txid, aloud):
                yield who, what, txid, aloud
            case Logged(level, message):
                word = "" if level < logging.WARNING else f"{logging.getLevelName(level).lower()}: "
                yield acting, f"{word}{message}", None, False
            case OutcomeMade(txid, verdict, branches):
                named = ", ".join(sorted(branches)) or "nobody"
                yield acting, f"sees it decided: {verdict.name} for {named}", txid, False
            case BranchAnswered(participant, request, reply):
                yield participant, _describe_reply(request, reply), request.txid, False
            case EntryCommitted(index, term, entry):
                self._entries[index] = entry
                for command in decode_commands(entry):
                    for txid, what in _describe_command(command):
                        yield "log", f"entry {index} of term {term} is committed: {what}", txid, False
            case Born(node, index) | AtNode(node, LedgerCopied(index)):
                self._applied[node] = index
            case AtNode(node, Applied(index)):
                yield from self._describe_applied_entries(node, index)
            case AtNode(node, LeaderChanged(leader, term)) if leader == node:
                yield node, f"leads in term {term}", None, True

    def _describe_applied_entries(self, node: str, upto: int) -> Iterable[tuple[str, str, TxId | None, bool]]:
        for index in range(self._applied.get(node, upto) + 1, upto + 1):
            for command in decode_commands(self._entries.get(index, b"")):
                if isinstance(command, Decide):
                    yield node, f"applies entry {index}: {command.verdict.name}", command.txid, False
        self._applied[node] = upto


def _is_about(line: TimelineEntry, txid: TxId | None) -> bool:
    return txid is not None and (line.txid == txid or str(txid) in line.what)


def _describe_command(command: Command) -> list[tuple[TxId | None, str]]:
    match command:
        case Decide(txid, verdict, branches, reason, branch):
            why = f", because {f'{branch}: ' if branch else ''}{reason}" if reason else ""
            return [(txid, f"{verdict.name} for {', '.join(branches) or 'nobody'}{why}")]
        case Complete(acks):
            return [(txid, f"{', '.join(branches)} acknowledged") for txid, branches in acks]
        case AdvanceHorizon(before_ms):
            return [(None, f"what is older than {before_ms} is forgotten")]
        case SetClusterId(cluster):
            return [(None, f"this is cluster {cluster}")]
        case _:
            return [(getattr(command, "txid", None), str(command))]


def _describe_reply(request: Request, reply: Reply) -> str:
    match request, reply:
        case Prepare(), Vote(VoteKind.YES):
            return "is prepared and votes yes"
        case Prepare(), Vote(VoteKind.NO, reason):
            return f"votes no: {reason}"
        case Prepare(), Vote():
            return "votes: it only read"
        case Commit(), None:
            return "has committed"
        case Abort(), None:
            return "has aborted"
        case _:
            return f"answers {type(request).__name__.lower()} with {reply!r}"

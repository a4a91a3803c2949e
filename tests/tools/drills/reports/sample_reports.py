"""Sample reports of drills, with text that must be escaped."""

import math
from pathlib import Path
from xml.etree import ElementTree as Xml

from raftcoord.api.reports.explain import Moment, Why
from raftcoord.errors import AbortCause
from raftcoord.tools.drills.reports.report import DrillReport, FaultRecord
from raftcoord.tools.drills.rig.audit import AbortCount, AuditViolation
from raftcoord.tools.drills.rig.client_history import Interval, Told, build_timeline
from raftcoord.tools.drills.series import DrillRun
from raftcoord.types import State, TxId

HOSTILE_TEXT = "<script>alert('1')</script> & \"quoted\"\x00\x1b[31m"
SANITIZED_TEXT = "<script>alert('1')</script> & \"quoted\"\N{REPLACEMENT CHARACTER}\N{REPLACEMENT CHARACTER}[31m"
TXID = TxId.new()


def report(name: str = "storm", *, broken: bool = False, text: str = "plain") -> DrillReport:
    """Build a 10 s report with two faults and a 3 s stall, using ``text`` for every untrusted string."""
    commits = [n / 10 for n in range(100) if not 20 <= n < 50]
    told = [Told(TxId.new(), 0, "submit", at_s, at_s + 0.05, "known", State.COMMITTED) for at_s in commits]
    told.append(Told(TXID, 0, "submit", 1.0, 2.0, "known", State.ABORTED, text))
    faults = [FaultRecord(text, 2.0, text, 5.0), FaultRecord("kill -9 of n2", 7.0, "n2 started again", 8.0)]
    over_time = build_timeline(told, [Interval(2.0, 5.0), Interval(7.0, math.inf)], 0.0)
    moments = [Moment(1_750_000_000_000, "n1", text)]
    why = Why(TXID, State.COMMITTED, ["Committed by n1."], moments, [text], [])
    violations = [AuditViolation("lost", TXID, text, why)] if broken else []
    figures = {"commits_per_s": 7.0, "wall_s": 12.5, "failover_s_p50": math.nan}
    return DrillReport(
        name,
        violations,
        figures,
        1,
        Path("/t"),
        faults,
        text,
        setting=text,
        timeline=over_time,
        aborts=[AbortCount(AbortCause.VOTED_NO, 1, text)],
        more={"not_tested": [text]},
    )


def make_run(made: DrillReport) -> DrillRun:
    return DrillRun(made.name, made)


def element_text(root: Xml.Element) -> str:
    return "\n".join(root.itertext())

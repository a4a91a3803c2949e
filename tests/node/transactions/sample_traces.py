"""Sample traces of a transaction, for the tests of ``why``."""

from raftcoord.api.messages.tracing import StepKind, Trace, TraceStep
from raftcoord.api.reports.explain import Why
from raftcoord.types import State
from tests.node.world import NOW_MS, new_txid


def said(why: Why) -> str:
    return " ".join(why.sentences)


TXID = new_txid()
ROW = {
    "txid": TXID,
    "state": State.COMMITTED,
    "branches": ["a"],
    "outstanding": [],
    "reason": "",
    "branch": "",
    "at_ms": NOW_MS + 10,
    "term": 7,
    "index": 99,
}


def trace(node: str, *steps: TraceStep, **given: object) -> Trace:
    blank = Trace(node, NOW_MS + 1_000, 0, list(steps), [], {}, ROW, [], [], [])
    return blank._replace(**given)  # type: ignore[arg-type]


def step(kind: StepKind, at_ms: int, branch: str = "", detail: str = "") -> TraceStep:
    return TraceStep(kind, branch, NOW_MS + at_ms, NOW_MS + at_ms, 1, detail)

"""OpenTelemetry traces of transactions, in processes that have set up OpenTelemetry.

The id of a trace has 16 bytes, like a txid. So the txid is the id of the transaction's trace, and everyone who takes
part knows it: the node that runs the transaction, the leader that delivers its outcome after a crash, and participants
in any language. The protocol carries nothing else for tracing.

    in the program    submit, decide        in the program's own trace, with a link to the transaction's trace
    at a node         submit > prepare (one for each branch), decide
                      deliver (one for each time that a branch gets the outcome)

This module does not import OpenTelemetry. A program that has set a tracer provider has already imported it.
"""

import sys
import time
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from raftcoord.errors import ConfigError
from raftcoord.telemetry import events
from raftcoord.telemetry.events import Observers
from raftcoord.types import TxId, Vote, VoteKind

_OPEN_SPANS_MAX: Final = 16_384
"""Maximum number of open spans per node. Some spans never finish locally, so the oldest is ended at this limit."""

_NO_ATTRIBUTES: Final[Mapping[str, Any]] = {}


def context_of(txid: TxId) -> Any:
    """Return the OpenTelemetry context of a transaction's trace.

    A participant can pass the context to ``start_span`` to add its own spans to the trace.

    Raises:
        ConfigError: OpenTelemetry is not installed.
    """
    try:
        from opentelemetry import trace
        from opentelemetry.context import Context
    except ImportError:
        raise ConfigError("OpenTelemetry is not installed: pip install opentelemetry-api") from None

    return trace.set_span_in_context(trace.NonRecordingSpan(_span_context(txid)), Context())


def _span_context(txid: TxId) -> Any:
    from opentelemetry import trace

    sampled = trace.TraceFlags(trace.TraceFlags.SAMPLED)
    ids = int.from_bytes(txid, "big"), int.from_bytes(txid[8:], "big")
    return trace.SpanContext(*ids, is_remote=True, trace_flags=sampled)


def _tracer() -> Any:
    """Return the tracer, or None if this process has not set a tracer provider."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None or isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider):
        return None
    return trace.get_tracer("raftcoord")


def request_span(name: str, txid: TxId) -> AbstractContextManager[Any]:
    """Return a context manager that traces a client request. ``name`` is "submit" or "decide"."""
    tracer = _tracer()
    if tracer is None:
        return nullcontext()
    from opentelemetry.trace import Link, SpanKind

    return tracer.start_as_current_span(  # type: ignore[no-any-return]
        f"raftcoord {name}",
        kind=SpanKind.CLIENT,
        attributes={"raftcoord.txid": str(txid)},
        links=[Link(_span_context(txid))],
    )


def observe(observed: Observers, node: str) -> None:
    """Create spans from the events of ``node``, if OpenTelemetry is set up."""
    tracer = _tracer()
    if tracer is not None:
        observed.attach(_NodeSpanRecorder(tracer, node).on_event, decisions=False, consensus=False)


class _NodeSpanRecorder:
    """Creates the spans of one node from its events."""

    def __init__(self, tracer: Any, node: str) -> None:
        self._tracer = tracer
        self._node = node
        self._open: dict[tuple[str, TxId, str], Any] = {}
        self._last_vote_ns: dict[TxId, int] = {}

    def on_event(self, event: Any) -> None:
        match event:
            case events.Submitting(txid, branches):
                self._start_span("submit", txid, "", {"raftcoord.participants": branches})
            case events.Asking(txid, branch):
                self._start_span("prepare", txid, branch)
            case events.Voted(txid, branch, vote):
                answer = (VoteKind(vote.kind).name, vote.reason) if isinstance(vote, Vote) else ("none", vote)
                self._end_span("prepare", txid, branch, {"raftcoord.vote": answer[0], "raftcoord.reason": answer[1]})
                if ("submit", txid, "") in self._open:
                    self._last_vote_ns[txid] = time.time_ns()
            case events.Decided(txid, state):
                since_ns = self._last_vote_ns.pop(txid, None)
                if ("submit", txid, "") in self._open:
                    self._start_span("decide", txid, "", start_ns=since_ns)
                    self._end_span("decide", txid, "")
                    self._end_span("submit", txid, "", {"raftcoord.outcome": state.name})
            case events.Delivering(txid, branch, verdict):
                self._end_span("deliver", txid, branch)  # the previous delivery was not acknowledged
                self._start_span("deliver", txid, branch, {"raftcoord.verdict": verdict.name})
            case events.Acknowledged(txid, branch):
                self._end_span("deliver", txid, branch)
            case events.Postponed(txid, branch, why) | events.Damaged(txid, branch, why):
                self._end_span("deliver", txid, branch, {"raftcoord.reason": why})

    def _start_span(
        self,
        name: str,
        txid: TxId,
        branch: str,
        attributes: Mapping[str, Any] = _NO_ATTRIBUTES,
        start_ns: int | None = None,
    ) -> None:
        if len(self._open) >= _OPEN_SPANS_MAX:
            self._end_span(*next(iter(self._open)), {"raftcoord.unfinished": True})
        about = {"raftcoord.txid": str(txid), "raftcoord.node": self._node, **attributes}
        if branch:
            about["raftcoord.branch"] = branch
        parent = self._open.get(("submit", txid, ""))
        context = context_of(txid) if parent is None else sys.modules["opentelemetry.trace"].set_span_in_context(parent)
        self._open[name, txid, branch] = self._tracer.start_span(
            f"raftcoord {name}", context, attributes=about, start_time=start_ns
        )

    def _end_span(self, name: str, txid: TxId, branch: str, attributes: Mapping[str, Any] = _NO_ATTRIBUTES) -> None:
        if name == "submit":
            self._last_vote_ns.pop(txid, None)
        span = self._open.pop((name, txid, branch), None)
        if span is not None:
            span.set_attributes(attributes)
            span.end()

"""A transaction's trace id is its txid, so clients and nodes join the trace without context propagation."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.until import async_until

pytest.importorskip("opentelemetry.sdk")

from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftcoord import AsyncClient, TxId, limits
from raftcoord.telemetry import tracing
from tests.node.world import NO, Bank, new_txid, serving_one


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Iterator[InMemorySpanExporter]:
    """Patch in a tracer provider for one test, because a process can set it only once. It drops no spans."""
    monkeypatch.setattr(limits, "OBSERVER_SLOW_MS", 60_000)
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)
    yield exporter
    provider.shutdown()


def trace_of(span: ReadableSpan) -> TxId:
    assert span.context is not None
    return TxId(span.context.trace_id.to_bytes(16, "big"))


async def test_transaction_is_one_trace(spans: InMemorySpanExporter) -> None:
    async with serving_one() as served:
        await Bank("a").join(served)
        await Bank("b", prepare=NO).join(served)
        async with AsyncClient.from_addresses([f"127.0.0.1:{served.node.client_port}"]) as client:
            paid, refused = new_txid(), new_txid()
            await client.submit({"a": 1}, txid=paid, wait="completed")
            await client.submit({"a": 1, "b": 1}, txid=refused, wait="completed")
        await async_until(lambda: [span.name for span in spans.get_finished_spans()].count("raftcoord deliver") == 2)
    found = spans.get_finished_spans()
    (asked,) = (span for span in found if span.links and (span.attributes or {})["raftcoord.txid"] == str(paid))
    assert asked.links[0].context.trace_id == int.from_bytes(paid, "big")
    of_paid = {span.name: span for span in found if span.context and trace_of_or_none(span) == paid}
    assert set(of_paid) == {"raftcoord submit", "raftcoord prepare", "raftcoord decide", "raftcoord deliver"}
    submit = of_paid["raftcoord submit"]
    for name in ("raftcoord prepare", "raftcoord decide"):
        parent = of_paid[name].parent
        assert parent is not None
        assert submit.context is not None
        assert parent.span_id == submit.context.span_id
    votes = {
        (span.attributes or {})["raftcoord.branch"]: (span.attributes or {})["raftcoord.vote"]
        for span in found
        if span.name == "raftcoord prepare" and trace_of(span) == refused
    }
    assert votes == {"a": "YES", "b": "NO"}


def trace_of_or_none(span: ReadableSpan) -> TxId | None:
    """A program's own trace has another id."""
    try:
        return trace_of(span)
    except Exception:
        return None


def test_trace_can_be_joined_by_txid() -> None:
    txid = TxId.new()
    context = trace.get_current_span(tracing.context_of(txid)).get_span_context()
    digits = str(txid)  # docs/reference/http.md: the traceparent is 00-TXID-LAST16-01
    assert (context.trace_id, context.span_id) == (int(digits, 16), int(digits[-16:], 16))
    assert context.trace_flags == 1


def test_opentelemetry_is_not_loaded_unless_used() -> None:
    code = "import sys, raftcoord.client.transport.requests, raftcoord.node.node; "
    code += "print([m for m in sys.modules if 'opentelemetry' in m])"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout == "[]\n"

"""Events, OpenTelemetry traces, and Prometheus metrics."""

from raftcoord.telemetry.tracing import context_of

__all__ = ["context_of"]

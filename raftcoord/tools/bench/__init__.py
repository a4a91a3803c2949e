"""Benchmarks that measure throughput and latency from outside the nodes."""

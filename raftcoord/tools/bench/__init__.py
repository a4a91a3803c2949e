"""Benchmarks that measure throughput and latency from outside the nodes.

Each ``raftcoord bench`` command is a function here that returns a report, and the command line prints it. The programs
that they measure, and the baselines without raftcoord, run in subprocesses. Clusters come from the drills' rig.
"""

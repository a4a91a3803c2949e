"""Operator tools: backup and recovery, joining nodes, job management, and ``raftcoord doctor``."""

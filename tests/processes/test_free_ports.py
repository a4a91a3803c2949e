"""Clusters that one process creates get different ports, even before their nodes start."""

from raftcoord.processes.ports import find_free_ports


def test_consecutive_calls_return_different_ports() -> None:
    assert len({find_free_ports(1)[0] for _ in range(800)}) == 800

"""Compares commit protocols, written as tables, on the simulator's network, clocks and disks, under the same faults.

A custom protocol is a ``raftcoord.tools.lab.catalog.CommitProtocol`` of tables; ``raftcoord.tools.lab.machine``
explains them.
"""

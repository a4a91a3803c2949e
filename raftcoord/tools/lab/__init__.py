"""Compares commit protocols under identical simulated faults.

Each protocol is a set of transition tables that runs on the simulator's network, clocks and disks. To add one, define a
``raftcoord.tools.lab.catalog.CommitProtocol``. ``raftcoord.tools.lab.machine`` explains the tables.
"""

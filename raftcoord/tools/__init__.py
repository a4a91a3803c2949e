"""Tools that test, benchmark and demonstrate raftcoord.

They are used by the command line, and by the compatibility modules that keep older import paths working.
"""

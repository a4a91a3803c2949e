"""The programs that leave the recorded data. The tests import the same classes and functions to finish their work.

The recorder runs each module with the recorded commit's ``raftcoord``, so they import nothing else from ``tests``.
The data contains the names of these modules, classes and functions. Do not rename or move them.
"""

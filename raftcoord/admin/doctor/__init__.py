"""``raftcoord doctor``: finds problems of a cluster and its databases, each with the command that fixes it.

Every node and resource in cluster.yaml is checked and gets a row, even if it does not answer. The checks take a bounded
time, and no row shows a password. They change nothing. The only write is a temporary file without a name in each data
directory, which measures fsync.
"""

"""``raftcoord doctor``: finds problems in a cluster and its databases, and suggests a fix for each.

Every node and resource in cluster.yaml gets a row in the report, even if it is unreachable. The checks have timeouts,
and no row contains a password. The only write is an unnamed temporary file in each data directory, which is used to
measure fsync.
"""

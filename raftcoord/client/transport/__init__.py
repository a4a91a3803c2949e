"""Sends requests to the nodes: connections, the choice of a node, and failover. It does not import ``txn``."""

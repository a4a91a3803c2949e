"""Transactions that the application coordinates over its own connections, and snapshots over several databases."""

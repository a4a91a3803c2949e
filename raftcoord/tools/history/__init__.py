"""Checks whether the answers that clients got can come from one write-once ledger."""

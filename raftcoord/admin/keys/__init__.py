"""Finds out which keyed submits have committed, after the ledger has lost or forgotten their outcomes."""

"""Checks that the responses that clients received are consistent with a single write-once ledger."""

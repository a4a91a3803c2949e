"""Backups of the ledger, and the recovery of a cluster that has lost the majority of its nodes."""

"""Limits of the XA specification."""

XA_PART_BYTES_MAX = 64
"""The maximum length of a gtrid or bqual (MAXGTRIDSIZE and MAXBQUALSIZE)."""

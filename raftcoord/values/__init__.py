"""Serializes the application's values: as plain values for the wire, and as typed snapshots for the database."""

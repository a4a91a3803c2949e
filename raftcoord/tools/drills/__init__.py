"""Drills: inject faults into real processes under load, then audit the results."""

"""Drills inject faults into real processes under load, and then audit the results.

This level defines the drills and their options, and runs them. A drill that needs its own programs and its own audit
has a folder. To add a drill, add an entry to the catalog.
"""

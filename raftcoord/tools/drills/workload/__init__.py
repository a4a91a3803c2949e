"""Runs drills on the participants and requests that a user describes in a workload file.

The user's code runs in separate processes, and the file's invariant replaces the audit of the banks.
"""

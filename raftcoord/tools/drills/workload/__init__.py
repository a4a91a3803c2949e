"""Runs drills on the participants and requests that a user describes in a workload file."""

"""Runs two things in a row, and compares the second with the same thing run alone."""

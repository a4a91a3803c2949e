"""Interrupts a transaction at every point, and checks the books and the next transactions."""

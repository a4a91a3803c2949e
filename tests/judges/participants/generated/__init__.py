"""Generates the functions of participants and saga steps, and checks what they store.

programs.py   the actions, and the generator that composes them
actions.py    performs the actions on a real database
judge.py      sends a program's requests, and checks the rules
drivers.py    the table of drivers, and of the ways to get their connections
one_row.py    judges programs with one row of that table
"""

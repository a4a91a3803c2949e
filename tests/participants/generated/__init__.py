"""Generates the functions of participants and saga steps, and checks what they store.

programs.py   the actions, and the generator that composes them
actions.py    performs the actions on a real database
judge.py      sends a program's requests, and checks the rules
"""

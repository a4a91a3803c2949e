"""Runs generated stories through the real code for keys, steps and tasks, and compares the provider's books.

stories.py       defines, generates and reduces stories
examples.py      fixed stories
provider.py      the payment provider, with its faults and its books
services.py      the participants
process.py       crashes and other interruptions
application.py   the steps, undos and tasks, and the interpreter for programs
entries.py       the entry points
world.py         plays a story: databases, workers and time
rules.py         the checks after each story
"""

"""Runs generated stories on one, two and four real instances of a participant, and checks data and other orders.

stories.py       defines and generates stories
examples.py      fixed stories
application.py   the program of an instance, which records each call of a function
stores.py        each story's data in a shared server, and its failover
world.py         the shared parts: the nodes, the clients and the control
fleet.py         the processes of one story's participant
preload.py       the imports that those processes inherit
play.py          plays a story
history.py       the records of a story
rules.py         the checks of a history
"""

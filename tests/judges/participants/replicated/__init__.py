"""Runs orders through a participant's replicated database while one event happens, and judges the result.

bank.py         the participant, which keeps accounts and a journal of its calls
topologies.py   the replicated servers, and the name through which the participant reaches them
site.py         the node, the participants' instances, the callers and the operator's commands
events.py       the events
judge.py        the rules, and the table of cases
"""

"""One conformance suite for the stores of all participants.

stock.py        the participant, for each kind of store
stores.py       one class per store, which reads and replaces its data, and changes its settings
site.py         the nodes, and a participant's processes
judge.py        the events, and the rules that every store must keep
__main__.py     prints the table of stores and events
topologies.py   replicated servers that fail over without a loss
long_run.py     orders through kills and such failovers, which must not stop the participant
"""

"""Generated tests of services that commit with their caller.

stories.py      the statements of a story, and its generator
examples.py     fixed stories, for cases that seeds rarely reach
world.py        the nodes, databases, resolvers and clients
entries.py      the transaction of a request: plain, SQLAlchemy's or Django's
application.py  the caller and the services, which record what each statement returned
play.py         runs one story, with its network and faults
rules.py        compares that record with the databases
"""

"""The example bank of ``raftcoord participant run``, the demo and the drills.

Programs import it from ``raftcoord.participants.sqlite``, which describes its behaviour.

    participant.py      SqliteParticipant, which answers a batch of requests with one commit
    operations.py       the payload: a list of operations on accounts
    locks.py            the locks on accounts
    accounts.py         the SQLite file; file_lock.py limits it to one process
    options.py          parses ``--open KEY=AMOUNT``
    __main__.py         the process that local clusters and drills start
"""

"""Generated changes of the classes of payloads, results and jobs, applied while a value is stored.

    python -m tests.judges.participants.changes --count 2000

``classes`` draws two versions of a class, and ``judge`` runs the change as a deploy and as a rollback.
"""

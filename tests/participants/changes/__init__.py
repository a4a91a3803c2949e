"""Generated changes of payload and result classes, applied between ``reserve`` and its outcome.

    python -m tests.participants.changes --count 2000

``classes`` draws two versions of a class, and ``judge`` runs the change as a deploy and as a rollback.
"""

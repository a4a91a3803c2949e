"""The account of the README: python account.py NAME."""

import sys

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve


class Account(DatabaseParticipant):
    schema = ["CREATE TABLE IF NOT EXISTS account AS SELECT 1000 AS cents"]

    def reserve(self, db, cents):  # withdraw, or vote no
        if add(db, min(cents, 0)) < 0:
            raise VoteNo("insufficient funds")

    def confirm(self, db, cents):  # after COMMIT: deposit
        add(db, max(cents, 0))

    def cancel(self, db, cents):  # after ABORT: refund
        add(db, -min(cents, 0))


def add(db, cents):
    db.execute("UPDATE account SET cents = cents + ?", [cents])
    return db.execute("SELECT cents FROM account").fetchone()[0]


name = sys.argv[1]
serve(Account(name, f"sqlite:///{name}.db"), name)

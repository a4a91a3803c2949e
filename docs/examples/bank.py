"""The participant of docs/operations/deploy.md: accounts in PostgreSQL.

Usage: DATABASE_URL=postgresql://... python bank.py NAME METRICS_ADDRESS
"""

import os
import sys
from dataclasses import dataclass

from raftcoord.config import Address
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve


@dataclass
class Transfer:
    account: int
    cents: int


class Bank(DatabaseParticipant):
    payload = Transfer
    concurrency = 8
    schema = (
        "CREATE TABLE IF NOT EXISTS account (id BIGINT PRIMARY KEY, cents BIGINT NOT NULL)",
        "INSERT INTO account VALUES (1, 1000), (2, 1000) ON CONFLICT DO NOTHING",  # sample data
    )

    def reserve(self, db, transfer):
        row = add(db, transfer.account, min(transfer.cents, 0))
        if row is None:
            raise VoteNo("no such account")
        if row[0] < 0:
            raise VoteNo("insufficient funds")  # the update is rolled back

    def confirm(self, db, transfer):
        add(db, transfer.account, max(transfer.cents, 0))

    def cancel(self, db, transfer):
        add(db, transfer.account, -min(transfer.cents, 0))


def add(db, account, cents):
    # The UPDATE locks the row, so no other thread or instance can spend the balance that reserve checks.
    # If you read a row before you change it, read it with FOR UPDATE.
    update = "UPDATE account SET cents = cents + %s WHERE id = %s RETURNING cents"
    return db.execute(update, [cents, account]).fetchone()


name, metrics = sys.argv[1:]
url = os.environ["DATABASE_URL"]
# With a function instead of a participant, the process waits if its database is down.
serve(lambda: Bank(name, url), name, metrics=Address.parse(metrics))

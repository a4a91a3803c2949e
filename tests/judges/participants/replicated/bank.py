"""A participant with accounts and a journal of its calls. As a program: ``bank URL WAY THREADS OUTCOME_TIMEOUT``."""

import logging
import sys
import time
import uuid
from typing import Any, Final

from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase

ACCOUNTS: Final = 200
TABLES: Final = (
    "CREATE TABLE account (id INT PRIMARY KEY, cents BIGINT NOT NULL)",
    "CREATE TABLE journal (id CHAR(32) PRIMARY KEY, number INT NOT NULL, what VARCHAR(9) NOT NULL)",
)
OPEN_ACCOUNTS: Final = "INSERT INTO account VALUES " + ", ".join(f"({number}, 0)" for number in range(ACCOUNTS))

Part = dict[str, Any]
"""One bank's part of an order: its number, account, cents, is_refused and work_s."""


def make_statements(call: str, part: Part) -> list[str]:
    """Return the SQL of a function. ``reserve`` takes a debit, and ``confirm`` pays a credit."""
    debit = min(part["cents"], 0)
    cents = {"reserve": debit, "confirm": part["cents"] - debit, "cancel": -debit}[call]
    return [
        f"INSERT INTO journal VALUES ('{uuid.uuid4().hex}', {part['number']}, '{call}')",
        f"UPDATE account SET cents = cents + {cents} WHERE id = {part['account']}",
    ]


class Bank(DatabaseParticipant):
    def reserve(self, db: Any, part: Part) -> None:
        self._write(db, "reserve", part)
        time.sleep(part["work_s"])
        if part["is_refused"]:
            raise VoteNo("insufficient funds")

    def confirm(self, db: Any, part: Part) -> None:
        self._write(db, "confirm", part)

    def cancel(self, db: Any, part: Part) -> None:
        self._write(db, "cancel", part)

    def _write(self, db: Any, call: str, part: Part) -> None:
        for sql in make_statements(call, part):
            if isinstance(db, Session):
                db.execute(text(sql))
            else:
                db.cursor().execute(sql)


def make_adapter(url: str) -> SqlAlchemyDatabase:
    driver = "psycopg" if url.startswith("postgresql") else "pymysql"
    return SqlAlchemyDatabase(sessionmaker(create_engine(url.replace("://", f"+{driver}://"))))


def main(url: str, way: str, threads: str, outcome_timeout: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    Bank.concurrency = int(threads)
    Bank.outcome_timeout = float(outcome_timeout)
    serve(lambda: Bank("alice", url if way == "url" else make_adapter(url)), "alice")


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A job that stores its txids, killed by itself before the STOP-th step of its transaction (from 1; 0: never).

``python -m tests.databases.exactly_once_program CONFIG STOP URL OTHER_URL NOTES_URL``: OTHER_URL is a second SQLite
file to work on, or "".
"""

import os
import re
import signal
import sys
from itertools import count
from typing import Any

from raftcoord import Client
from raftcoord.databases import drivers
from tests.support.block_steps import before_each_step

RECIPE = """
from raftcoord import State


def pay(rc, connection, notes, order_id):
    attempts = notes.cursor()
    attempts.execute("SELECT txid FROM attempts WHERE order_id = %s", (order_id,))
    for (txid,) in attempts.fetchall():
        state = rc.resolve(txid).state  # decides it, if nothing was decided
        if state is State.COMMITTED:
            return
        if state is not State.ABORTED:
            raise LookupError(f"attempt {txid} is too old to tell")
    with rc.transaction(timeout=10) as tx:
        attempts.execute("INSERT INTO attempts (order_id, txid) VALUES (%s, %s)", (order_id, str(tx.txid)))
        ledger = tx.enlist(connection, "ledger")
        ledger.cursor().execute("UPDATE accounts SET amount = amount - 10 WHERE name = 'alice'")
"""
"""The recipe from the 0.2.0 manual. Programs that follow it must keep working."""
WORK = re.compile(r"^( +)ledger\.cursor\(\)\.execute\(.*\n", re.MULTILINE)


def recipe(notes_url: str, other: Any) -> Any:
    """Return the function that RECIPE defines, adapted to SQLite's placeholders and a second resource as needed."""
    program = RECIPE
    if notes_url.startswith("sqlite"):
        program = program.replace("%s", "?")
    if other is not None:
        second = (
            """tx.enlist(other, 'other').execute("UPDATE accounts SET amount = amount + 10 WHERE name = 'alice'")"""
        )
        program, found = WORK.subn(rf"\g<0>\g<1>{second}\n", program)
        assert found == 1
    names: dict[str, Any] = {"other": other}
    exec(program, names)
    return names["pay"]


def stop_before(stop: int) -> None:
    steps = count(1)

    def look(*_: object) -> None:
        if next(steps) == stop:
            os.kill(os.getpid(), signal.SIGKILL)

    before_each_step(look)


def open_connection(url: str) -> Any:
    """Open a connection as an application would."""
    connection = drivers.connect(url).connection
    if url.startswith("sqlite"):
        connection.isolation_level = ""
    elif callable(connection.autocommit):
        connection.autocommit(False)
    else:
        connection.autocommit = False
    return connection


def main(config: str, stop: str, url: str, other_url: str, notes_url: str) -> None:
    other = open_connection(other_url) if other_url else None
    notes = drivers.connect(notes_url).connection
    pay = recipe(notes_url, other)
    with Client.from_config(config) as client:
        stop_before(int(stop))
        pay(client, open_connection(url), notes, 17)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A participant whose functions misbehave alone, and at each position of a group."""

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from itertools import count, product
from typing import Any

from raftcoord._internal.env import wall_ms
from raftcoord.databases import drivers
from raftcoord.databases.database import Database
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.interface import Abort, Commit, Prepare, Request
from raftcoord.participants.managed import participant as managed
from raftcoord.participants.sql import requests as sql_requests
from raftcoord.types import TxId, Vote

FAULTS = ("COMMIT", "ROLLBACK", "COMMIT AND CHAIN", "ROLLBACK AND CHAIN", "refuse", "swallow", "lose", "swallow loss")
POSITIONS = {"alone": (0, 1), "start": (0, 3), "middle": (1, 3), "end": (2, 3)}
"""The index of the faulty request, and the size of its group."""
FUNCTIONS = ("reserve", "confirm", "cancel")
_PAYLOAD = "CASE WHEN state = 'prepared' THEN payload END"
"""Only a prepared branch has a payload."""


class Faulty(DatabaseParticipant):
    """Stores each call. A fault in ``faults``, keyed by function and payload, happens once."""

    share_transactions = True
    schema = ("CREATE TABLE IF NOT EXISTS calls (number INTEGER, name VARCHAR(9))",)

    def __init__(self, url: str) -> None:
        super().__init__("faulty", url)
        self.faults: dict[tuple[str, int], str] = {}
        self.called: list[int] = []
        is_postgresql = url.startswith("postgresql")
        self.disconnect = "SELECT pg_terminate_backend(pg_backend_pid())" if is_postgresql else "KILL CONNECTION_ID()"

    def call(self, connection: Any, name: str, number: int) -> None:
        self.called.append(number)
        cursor = connection.cursor()
        cursor.execute(f"INSERT INTO calls VALUES ({number}, '{name}')")
        match self.faults.pop((name, number), None):
            case "refuse":
                raise VoteNo("refused")
            case "swallow":
                with suppress(Exception):
                    cursor.execute("SELECT * FROM missing")
            case "lose":
                cursor.execute(self.disconnect)
            case "swallow loss":
                with suppress(Exception):
                    cursor.execute(self.disconnect)
            case str(sql):
                cursor.execute(sql)

    def reserve(self, connection: Any, number: int) -> dict[str, int] | None:
        self.call(connection, "reserve", number)
        return {"number": number} if number % 2 else None

    def confirm(self, connection: Any, number: int) -> None:
        self.call(connection, "confirm", number)

    def cancel(self, connection: Any, number: int) -> None:
        self.call(connection, "cancel", number)


def _serve(participant: Faulty, requests: Sequence[Request]) -> list[Any]:
    replies = {request.txid: reply for request, reply in participant.run(requests)}
    while len(replies) < len(requests):  # a blocked prepare is answered by a later call
        replies |= {request.txid: reply for request, reply in participant.run([])}
    ordered = [replies[request.txid] for request in requests]
    return [[each.kind.name, each.result] if isinstance(each, Vote) else type(each).__name__ for each in ordered]


def run_faults(url: str, driver: str, functions: list[str]) -> dict[str, Any]:
    """Return the replies, calls and stored data of each scenario. Each outcome is sent twice."""
    logging.disable()
    sql_requests.GROUP_COMMIT_S = 60.0  # a busy machine ends groups early
    managed._NEWEST_FIRST_S = 0.0  # keeps the order of the requests after a failure
    Database.synchronous_driver = lambda self: next(each for each in self.drivers if each.name == driver)
    numbers = count()
    found = {}
    with closing(Faulty(url)) as participant, closing(drivers.connect(url)) as reader:
        for function, fault, position in product(functions, FAULTS, POSITIONS):
            at, size = POSITIONS[position]
            prepares = [Prepare(TxId.new(), next(numbers), wall_ms() + 60_000) for _ in range(size)]
            outcomes = [(Abort if function == "cancel" else Commit)(each.txid) for each in prepares]
            participant.faults[function, prepares[at].payload] = fault
            participant.called = []
            replies = []
            stored = []
            for requests in (prepares, outcomes, outcomes):
                replies.append(_serve(participant, requests))
                for each in prepares:
                    sql = f"SELECT state, {_PAYLOAD} FROM raftcoord_branches WHERE txid = '{each.txid}'"
                    stored.append(execute(reader, sql, reads=True).rows)
            sql = f"SELECT number, name FROM calls WHERE number >= {prepares[0].payload} ORDER BY number, name"
            found[f"{function}, {fault}, {position}"] = {
                "replies": replies,
                "stored": stored,
                "called": participant.called,
                "applied": execute(reader, sql, reads=True).rows,
            }
    return found

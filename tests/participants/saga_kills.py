"""Sagas, while kill -9 ends one process after another.

    python -m tests.participants.saga_kills [--kills 200] [--dir DIRECTORY]

Five processes take part: orders (a DatabaseStep), seats (a RemoteStep that calls an external service), money (a
DatabaseStep), letters (which cannot be undone, and are sent after the decision), and the program that runs the sagas.
The script kills each of them, the leader and another node. At the end it asks for the outcome of every txid: a
committed saga must be done once in all four places, and an aborted one in none.
"""

import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import raftcoord
from raftcoord.client.synchronous import Client
from raftcoord.config import Config
from raftcoord.errors import RaftcoordError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve
from raftcoord.participants.steps import DatabaseStep, VoteNo
from raftcoord.types import State, TxId
from tests.participants.saga_steps import BoughtSeats, Orders
from tests.support.kill_harness import SETTLE_S, Tell, Victims, main
from tests.support.until import until

STEPS: Final = ("orders", "seats", "money", "letters")


class Money(DatabaseStep):
    schema = ("CREATE TABLE IF NOT EXISTS paid (number INTEGER, cents INTEGER)",)

    def do(self, connection: Any, payload: Any) -> Any:
        if payload["cents"] % 5 == 0:
            raise VoteNo("the card is refused")
        connection.execute("INSERT INTO paid VALUES (?, ?)", (payload["order"], payload["cents"]))

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        sql = "DELETE FROM paid WHERE rowid = (SELECT min(rowid) FROM paid WHERE number = ? AND cents = ?)"
        assert connection.execute(sql, (payload["order"], payload["cents"])).rowcount == 1


class Letters(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS letters (name TEXT, number INTEGER)",)

    def reserve(self, connection: Any, payload: Any) -> None:
        pass

    def confirm(self, connection: Any, payload: Any) -> None:
        connection.execute("INSERT INTO letters VALUES (?, ?)", (payload["name"], payload["order"]))

    def cancel(self, connection: Any, payload: Any) -> None:
        pass


def _url(directory: Path, name: str) -> str:
    return f"sqlite:///{directory / name}.db"


MAKE: Final[dict[str, Callable[[Path], Any]]] = {
    "orders": lambda directory: Orders("orders", _url(directory, "orders")),
    "seats": BoughtSeats,
    "money": lambda directory: Money("money", _url(directory, "money")),
    "letters": lambda directory: Letters("letters", _url(directory, "letters")),
}


def steps_of(txid: TxId) -> dict[str, Any]:
    """Return the steps of a saga. They depend only on its txid, so that the test can compute them again."""
    cents = int(txid.hex()[-4:], 16)
    order = raftcoord.result("orders.number")
    return {
        "orders": {"name": txid.hex()[12:], "amount": cents},
        "seats": {"seat": "A1" if cents % 7 == 0 else txid.hex()},
        "money": {"order": order, "cents": cents},
        "letters": {"order": order, "name": txid.hex()},
    }


def run_sagas(directory: Path) -> None:
    """Run sagas, recording each txid before its saga starts."""
    with Client.from_config(Config.load(directory / "cluster.yaml"), prefer="any") as client:
        while True:
            txid = TxId.new()
            with (directory / "journal").open("a") as journal:
                journal.write(f"{txid}\n")
            try:
                client.saga(steps_of(txid), txid=txid, timeout=3)
            except RaftcoordError:
                time.sleep(0.02)


class Books(NamedTuple):
    """The totals."""

    kills: int
    committed: int
    aborted: int
    cents: int


def kill_everybody(directory: Path, kills: int, tell: Tell = lambda text: None) -> Books:
    """Kill that many processes, then compare the totals. Raises AssertionError if they differ."""
    with ExitStack() as opened:
        world = Victims(directory, opened)
        for name in (*STEPS, "program"):
            world.start_role(name, __spec__.name)
        world.kill_in_turn(kills, tell, partial(_done, directory))
        world.kill("program")
        return _compared(directory, world.client, kills)


def _begun(directory: Path) -> list[TxId]:
    written = (directory / "journal").read_text().splitlines()
    return [TxId.parse(line) for line in written if len(line) == 32]


def _rows(directory: Path, name: str, sql: str) -> list[Any]:
    with closing(sqlite3.connect(directory / f"{name}.db", timeout=10)) as database:
        return database.execute(sql).fetchall()


def _done(directory: Path) -> int:
    """Return the number of committed or of aborted sagas, whichever is smaller."""
    refused = [txid for txid in _begun(directory) if steps_of(txid)["money"]["cents"] % 5 == 0]
    return min(len(refused), _rows(directory, "letters", "SELECT count(*) FROM letters")[0][0])


def _compared(directory: Path, client: Client, kills: int) -> Books:
    rows = partial(_rows, directory)

    def is_settled() -> bool:
        return not any(rows(name, "SELECT 1 FROM raftcoord_branches WHERE state = 'prepared'") for name in STEPS)

    txids = _begun(directory)
    states = {txid: client.resolve(txid, timeout=30).state for txid in txids}
    until(is_settled, "every step has its outcome", SETTLE_S)
    done = [txid for txid, state in states.items() if state is State.COMMITTED]
    assert all(state in (State.COMMITTED, State.ABORTED) for state in states.values())
    cents = {txid: steps_of(txid)["orders"]["amount"] for txid in done}
    numbers = {name: (number, amount) for number, name, amount in rows("orders", "SELECT * FROM orders")}
    assert {name: amount for name, (_, amount) in numbers.items()} == {txid.hex()[12:]: cents[txid] for txid in done}
    order = {txid: numbers[txid.hex()[12:]][0] for txid in done}
    seats = rows("service", "SELECT key, seat FROM sold WHERE seat IS NOT NULL")
    assert dict(seats) == {txid.hex(): steps_of(txid)["seats"]["seat"] for txid in done}
    assert sorted(rows("money", "SELECT * FROM paid")) == sorted((order[txid], cents[txid]) for txid in done)
    letters = rows("letters", "SELECT * FROM letters")
    assert sorted(letters) == sorted((txid.hex(), order[txid]) for txid in done)
    return Books(kills, len(done), len(txids) - len(done), sum(cents.values()))


def _serve(name: str, directory: Path) -> None:
    serve(MAKE[name](directory), name, Config.load(directory / "cluster.yaml"))


if __name__ == "__main__":
    main(__doc__, kill_everybody, {"program": run_sagas, **{name: partial(_serve, name) for name in STEPS}})

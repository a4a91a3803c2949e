"""Steps of a saga for tests: orders in a database, and seats that an external service sells.

Other processes can call ``orders(directory)`` and ``seats(directory)`` too.
"""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from raftcoord.participants.steps import DatabaseStep, RemoteStep, VoteNo
from raftcoord.types import TxId
from tests.participants.seat_participant import Speaking, url_in


class Orders(DatabaseStep):
    """The database numbers the orders.

    ``calls`` counts the calls of each function, to find one that takes effect twice.
    """

    schema = (
        "CREATE TABLE IF NOT EXISTS orders (number INTEGER PRIMARY KEY, name VARCHAR(20) UNIQUE, amount INTEGER)",
        "CREATE TABLE IF NOT EXISTS calls (number INTEGER, what VARCHAR(4))",
    )

    def do(self, connection: Any, payload: Any) -> Any:
        database = Speaking(connection)
        match payload:
            case {"name": str(name), "amount": int(amount)}:
                ((number,),) = database.execute("SELECT coalesce(max(number), 0) + 1 FROM calls").fetchall()
                database.execute("INSERT INTO orders VALUES (?, ?, ?)", (number, name, amount))
                database.execute("INSERT INTO calls VALUES (?, 'do')", (number,))
                return {"number": int(number)}
        raise VoteNo("write a name and an amount")

    def undo(self, connection: Any, payload: Any, result: Any) -> None:
        database = Speaking(connection)
        assert database.execute("DELETE FROM orders WHERE number = ?", (result["number"],)).rowcount == 1
        database.execute("INSERT INTO calls VALUES (?, 'undo')", (result["number"],))


class Service:
    """An external service. It sells a seat once for each key, and not after that key was cancelled."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "service.db"
        with closing(sqlite3.connect(self._file, timeout=10, isolation_level=None)) as database:
            database.execute("CREATE TABLE IF NOT EXISTS sold (key TEXT PRIMARY KEY, seat TEXT UNIQUE)")

    def call(self, sql: str, *values: Any) -> Any:
        with closing(sqlite3.connect(self._file, timeout=10, isolation_level=None)) as database:
            return database.execute(sql, values).fetchall()

    def sell(self, key: TxId, seat: str) -> None:
        self.call("INSERT INTO sold VALUES (?, ?) ON CONFLICT (key) DO NOTHING", str(key), seat)

    def cancel(self, key: TxId) -> None:
        self.call("INSERT INTO sold VALUES (?, NULL) ON CONFLICT (key) DO UPDATE SET seat = NULL", str(key))

    def seats(self) -> list[str]:
        return [seat for (seat,) in self.call("SELECT seat FROM sold WHERE seat IS NOT NULL ORDER BY seat")]


class BoughtSeats(RemoteStep):
    def __init__(self, directory: Path) -> None:
        super().__init__("seats", url_in(directory))
        self.service = Service(directory)

    def do(self, txid: TxId, payload: Any) -> Any:
        match payload:
            case {"seat": str(seat)}:
                try:
                    self.service.sell(txid, seat)
                except sqlite3.IntegrityError:
                    raise VoteNo(f"seat {seat} is sold") from None
                return {"ticket": f"T-{seat}"}
        raise VoteNo("write a seat")

    def undo(self, txid: TxId, payload: Any, result: Any) -> None:
        assert result in (None, {"ticket": f"T-{payload['seat']}"} if isinstance(payload, dict) else None)
        self.service.cancel(txid)


def orders(directory: Path) -> Orders:
    return Orders("orders", url_in(directory))


def seats(directory: Path) -> BoughtSeats:
    return BoughtSeats(directory)

"""The slow participants of the last-seat drill. A booking needs a seat on an outbound and an inbound leg."""

import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple

from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve

OUTBOUND: Final = "outbound"
INBOUND: Final = "inbound"
LEGS: Final = (OUTBOUND, INBOUND)
RESERVED: Final = "reserved"
SOLD: Final = "sold"

_CANCEL_S: Final = 0.5
_BUSY_TIMEOUT_S: Final = 20.0


class LegJob(NamedTuple):
    """Arguments of a participant."""

    leg: str
    directory: str
    config: str


class _Leg(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS seats (id INTEGER PRIMARY KEY AUTOINCREMENT, flight, key, state)",)

    def __init__(self, name: str, url: str) -> None:
        super().__init__(name, url)
        self._cancel_began_s: dict[int, float] = {}

    def reserve(self, connection: Any, payload: Any) -> dict[str, int]:
        time.sleep(payload["duration_s"])
        holders = [key for (key,) in connection.execute("SELECT key FROM seats WHERE flight = :flight", payload)]
        if len(holders) >= payload["seats"]:
            raise VoteNo(f"the flight is full; its seats are held by {holders}")
        row = [payload["flight"], payload["key"], RESERVED]
        return {"id": connection.execute("INSERT INTO seats VALUES (NULL, ?, ?, ?)", row).lastrowid}

    def confirm(self, connection: Any, payload: Any, result: Any = None) -> None:
        time.sleep(payload["duration_s"])
        connection.execute("UPDATE seats SET state = ? WHERE id = ?", [SOLD, result["id"]])

    def cancel(self, connection: Any, payload: Any, result: Any = None) -> None:
        # Sleeping would also delay a premature retry, because the functions run one at a time.
        began_s = self._cancel_began_s.setdefault(result["id"], time.monotonic())
        if time.monotonic() < began_s + _CANCEL_S:
            raise TimeoutError("the drill delays this cancellation")
        connection.execute("DELETE FROM seats WHERE id = :id", result)


def serve_leg(job: LegJob) -> None:
    """Serve one participant until the process is killed."""
    serve(_Leg(job.leg, f"sqlite:///{job.directory}/{job.leg}.db"), job.leg, Config.load(Path(job.config)))


def read_rows(directory: Path, key: str) -> dict[str, list[str]]:
    """Return the states of the seats that ``key`` holds, keyed by leg."""
    rows = {}
    for leg in LEGS:
        with closing(sqlite3.connect(directory / f"{leg}.db", timeout=_BUSY_TIMEOUT_S)) as connection:
            rows[leg] = [state for (state,) in connection.execute("SELECT state FROM seats WHERE key = ?", [key])]
    return rows

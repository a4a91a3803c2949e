"""A participant with one seat for each show."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from threading import Event
from typing import Any
from uuid import uuid4

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
from tests.support.until import until


class Seats(DatabaseParticipant):
    """The payload names the show."""

    schema = ("CREATE TABLE IF NOT EXISTS taken (show TEXT PRIMARY KEY)",)

    def __init__(self, directory: Path) -> None:
        self.hall = f"hall-{uuid4().hex[:8]}"
        super().__init__(self.hall, f"sqlite:///{directory / self.hall}.db")
        self.sold: list[str] = []
        self.has_refused = Event()
        self.before_confirm: Callable[[], object] = lambda: None

    def reserve(self, db: Any, show: str) -> None:
        if db.execute("SELECT 1 FROM taken WHERE show = ?", [show]).fetchall():
            self.has_refused.set()
            raise VoteNo("the seat is taken")
        db.execute("INSERT INTO taken VALUES (?)", [show])

    def confirm(self, db: Any, show: str) -> None:
        self.before_confirm()
        self.sold.append(show)

    def cancel(self, db: Any, show: str) -> None:
        db.execute("DELETE FROM taken WHERE show = ?", [show])


def serve_seats(stack: ExitStack, config: Config, directory: Path) -> Seats:
    """Serve a new participant until ``stack`` is closed. Its show "sold out" has no seat left."""
    seats = Seats(directory)
    stack.callback(serve_in_thread(seats, seats.hall, config))
    with Client.from_config(config) as client:
        until(lambda: client.submit({seats.hall: "sold out"}, wait="completed", timeout=60).committed)
    seats.sold.clear()
    return seats

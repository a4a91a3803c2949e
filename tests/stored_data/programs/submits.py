"""Leaves an aborted saga whose undos are outstanding, and a committed submit with its key and result, in the ledger.

The saga comes first, because the horizon stays before it. The ledger therefore keeps the submit in any year.
"""

import json
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from typing import Any

from raftcoord import Client, Outcome
from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.steps import DatabaseStep

KEY = "order-4711"
RETENTION_MS = 100 * 365 * 24 * 3600 * 1000


class Seats(DatabaseParticipant):
    def reserve(self, db: Any, guest: str) -> dict[str, Any]:
        return {"guest": guest, "seat": 17}

    def confirm(self, db: Any, guest: str) -> None:
        pass

    def cancel(self, db: Any, guest: str) -> None:
        pass


def serve_step(name: str, config: Config, on_undo: Callable[[str], None]) -> Callable[[], None]:
    """Serve a saga step whose payload is its result. It calls ``on_undo`` with that result."""

    class Step(DatabaseStep):
        def do(self, db: Any, payload: str) -> str:
            if payload == "full":
                raise VoteNo("there is no room")
            return payload

        def undo(self, db: Any, payload: str, result: str) -> None:
            on_undo(result)

    url = f"sqlite:///{config.path.parent}/{name}.db"
    return serve_in_thread(lambda: Step(name, url, retention_ms=RETENTION_MS), name, config)


def submit_order(client: Client, guest: str = "alice") -> Outcome:
    return client.submit({"seats": guest}, key=KEY, results=True, wait="completed", timeout=60)


def fail_undo(result: str) -> None:
    raise RuntimeError("the provider is down")


def has_latest_commit() -> bool:
    with closing(sqlite3.connect("file:data/n1/node.db?mode=ro", uri=True)) as db:
        return bool(db.execute("SELECT 1 FROM commits").fetchall())


def main() -> None:
    config = Config.load("cluster.yaml")
    with Client.from_config(config) as client, ExitStack() as stack:
        for name in ("flight", "car", "hotel"):
            stack.callback(serve_step(name, config, fail_undo))
        stack.callback(serve_in_thread(lambda: Seats("seats", "sqlite:///seats.db"), "seats", config))
        while len(client.admin.participants()) < 4:
            time.sleep(0.1)
        saga = client.saga({"flight": "LH400", "car": "van", "hotel": "full"}, timeout=60)
        order = submit_order(client)
        while not has_latest_commit():
            time.sleep(0.1)
    print(json.dumps({"saga": str(saga.txid), "order": str(order.txid), "results": order.results}))

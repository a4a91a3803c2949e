"""A shop whose provider fails until the file ``repaired`` exists. As a program, it places one order and is killed."""

import os
import signal
import sqlite3
import sys
from pathlib import Path
from typing import Any

import raftcoord
from raftcoord.participants.steps import RemoteStep


def provider(*_: Any) -> None:
    if not Path("repaired").exists():
        raise OSError("the provider answered 503 <Service Unavailable>")


@raftcoord.step(name="charge")
def charge(key: str, card: str) -> str:
    return "secret-charge"


charge.undo(provider)
confirm = raftcoord.task(name="confirm")(provider)


class Voucher(RemoteStep):
    def do(self, txid: Any, payload: Any) -> None:
        pass

    def undo(self, txid: Any, payload: Any, result: Any) -> None:
        provider()


def voucher() -> Voucher:
    return Voucher("voucher", "sqlite:///voucher.db")


def points() -> Voucher:
    return Voucher("points", "sqlite:///points.db")


def paid(tx: raftcoord.Attempt) -> None:
    tx.enlist(sqlite3.connect("orders.db"), "orders")
    tx.after_commit(confirm, tx.step(charge, "secret-card"))
    tx.publish("orders", "4710", {})


def killed(tx: raftcoord.Attempt) -> None:
    tx.call("voucher", 5)
    tx.step(charge, "secret-card")
    os.kill(os.getpid(), signal.SIGKILL)


def killed_with_frozen_participant(tx: raftcoord.Attempt) -> None:
    tx.call("points", 5)
    os.kill(int(sys.argv[3]), signal.SIGSTOP)
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    with raftcoord.Client.from_config("cluster.yaml", undo_after=0.1) as client:
        client.run(globals()[sys.argv[1]], key=sys.argv[2], timeout=5)

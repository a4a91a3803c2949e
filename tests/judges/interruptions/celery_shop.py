"""A Celery application whose Django orders exceed their soft time limits. Its provider keeps its books in a file."""

import os
from pathlib import Path

from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from django.db import close_old_connections

import raftcoord
from raftcoord.django import atomic, tx
from tests.judges.interruptions.shops import TIMEOUT_S, execute, set_up_django

ALIASES = ["default", "other"]

set_up_django(dict(zip(ALIASES, os.environ["SHOP_URLS"].split(), strict=True)), UNDO_AFTER=1)
app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app.conf.worker_prefetch_multiplier = 0


def record(event: str, number: int, key: str = "-") -> None:
    with Path("events").open("ab", buffering=0) as file:
        file.write(f"{event} {number} {key}\n".encode())


@raftcoord.step
def pay(key: str, number: int) -> tuple[int, str]:
    record("charged", number, key)
    return number, key


@pay.undo
def pay_back(key: str, paid: tuple[int, str]) -> None:
    record("refunded", *paid)


@raftcoord.task
def confirm(key: str, number: int) -> None:
    record("mailed", number)


@atomic(key=lambda number: number, timeout=TIMEOUT_S)
def buy(number: int) -> None:
    execute(ALIASES, f"INSERT INTO orders VALUES ({number})")
    tx.step(pay, number)
    tx.after_commit(confirm, number)


@app.task(name="buy_batch")
def buy_batch(first: int, count: int) -> None:
    """Celery checks its limits once a second, so the signal arrives at an arbitrary point of some order."""
    try:
        close_old_connections()  # as Celery's Django integration does
        for number in range(first, first + count):
            buy(number)
            record("succeeded", number)
    except Exception as error:
        record("limited" if isinstance(error, SoftTimeLimitExceeded) else "failed", first, type(error).__name__)
    else:
        record("finished", first)

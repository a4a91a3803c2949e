"""Starts workers, and makes their functions wait."""

from __future__ import annotations

import threading
from typing import Any

from raftcoord.steps.worker import StepWorker
from tests.steps.shop import Shop


class Gate(threading.Event):
    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[str] = []

    def hang(self, key: str, *_: Any) -> None:
        self.waiting.append(key)
        self.wait()


def start_worker(shop: Shop, threads: int = 4) -> StepWorker:
    worker = StepWorker(shop.client._settings.home, threads=threads)
    shop.callback(worker.close)
    worker.start()
    return worker

"""The participants that the application calls."""

import secrets
import time
from typing import Any

from raftcoord.participants.interface import Participant
from raftcoord.types import TxId, Vote

NAMES = ("first", "other", "third", "fourth")


class Service(Participant):
    """``confirmed``: the labels of its committed calls."""

    def __init__(self) -> None:
        self.confirmed: list[str] = []
        self._reserved: dict[TxId, str] = {}
        self._aborted: set[TxId] = set()
        self._identity = secrets.token_hex(16)

    def identity(self) -> str:
        return self._identity

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        time.sleep(payload["seconds"])
        if payload["is_declined"] or txid in self._aborted:
            return Vote.no("declined")
        self._reserved[txid] = payload["label"]
        return Vote.yes()

    def commit(self, txid: TxId) -> None:
        if txid in self._reserved:
            self.confirmed.append(self._reserved[txid])
            del self._reserved[txid]

    def abort(self, txid: TxId) -> None:
        self._aborted.add(txid)
        self._reserved.pop(txid, None)

    def prepared(self) -> list[TxId]:
        return list(self._reserved)

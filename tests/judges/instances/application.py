"""The program of an instance. Its functions read, change and write shared rows without locking them.

Each call writes a line to the story's file when it starts and when it ends. It also adds its id to the journal in the
store, which therefore lists the calls that have taken effect.
"""

import itertools
import json
import logging
import os
import signal
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import parent_process
from pathlib import Path
from typing import Any, Final, NotRequired, TypedDict

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.redis import RedisParticipant
from raftcoord.participants.serve import serve

CALLS_FILE: Final = "calls"
PRICE: Final = 500
_WORK_S: Final = 0.01
"""The time between a function's reads and its writes, in which an instance without the lock would lose an update."""
_PARTNER_WAIT_S: Final = 20


class Fault(TypedDict):
    """A fault in one of an order's functions. ``kind``: stuck, slow, hung, frozen or killed."""

    kind: str
    function: str
    seconds: float
    has_written: NotRequired[bool]
    stage: NotRequired[str]
    """A stuck order works again when the file ``corrected STAGE`` exists."""


class Payload(TypedDict):
    number: int
    seats: int
    fault: Fault | None


class PartnerPayload(TypedDict):
    is_refused: bool
    awaits: str
    """The file that must exist before the partner votes, or ""."""


@dataclass(frozen=True)
class Settings:
    """``directory`` is the story's, and ``number`` identifies the instance in it."""

    name: str
    number: int
    fee: int
    store_url: str
    cluster_url: str
    directory: Path

    @property
    def log(self) -> Path:
        return self.directory / f"{self.name}.{self.number}.log"

    @property
    def ready_file(self) -> Path:
        return self.directory / f"{self.name}.{self.number}.ready"


class _Shop:
    """The three functions. A subclass accesses the store."""

    settings: Settings
    _numbers = itertools.count()

    def read_amount(self, db: Any, row: str) -> int:
        raise NotImplementedError

    def write_amounts(self, db: Any, amounts: Mapping[str, int], call: str) -> None:
        """Store the amounts, and add ``call`` to the journal."""
        raise NotImplementedError

    def reserve(self, db: Any, order: Payload) -> dict[str, str]:
        changes = {"buyer": -PRICE - self.settings.fee, "seats": -order["seats"]}
        return {"call": self._book(db, "reserve", order, changes, "")}

    def confirm(self, db: Any, order: Payload, reserved: dict[str, str]) -> None:
        self._book(db, "confirm", order, {"seller": PRICE + self.settings.fee}, reserved["call"])

    def cancel(self, db: Any, order: Payload, reserved: dict[str, str]) -> None:
        changes = {"buyer": PRICE + self.settings.fee, "seats": order["seats"]}
        self._book(db, "cancel", order, changes, reserved["call"])

    def _book(self, db: Any, function: str, order: Payload, changes: Mapping[str, int], branch: str) -> str:
        fault = self._find_fault(function, order)
        has_written = fault is not None and fault.get("has_written", False)
        with self._recorded(function, order, branch, fault) as call:
            if fault and fault["kind"] == "stuck":
                # Redis would repeat a function whose reads are outdated, and each call would count as a try.
                time.sleep(_WORK_S + fault["seconds"])
                raise TimeoutError("the provider has not responded")
            amounts = {row: self.read_amount(db, row) + change for row, change in changes.items() if change}
            if amounts.get("seats", 0) < 0:
                raise VoteNo("sold out")
            time.sleep(_WORK_S)
            if fault and not has_written:
                _cause(fault)
            self.write_amounts(db, amounts, call)
            if fault and has_written:
                _cause(fault)
        return call

    def _find_fault(self, function: str, order: Payload) -> Fault | None:
        fault = order["fault"]
        if fault is None or fault["function"] != function:
            return None
        if fault["kind"] == "stuck":
            return None if (self.settings.directory / f"corrected {fault['stage']}").exists() else fault
        try:
            (self.settings.directory / f"fault {order['number']}").touch(exist_ok=False)
        except FileExistsError:
            return None
        return fault

    @contextmanager
    def _recorded(self, function: str, order: Payload, branch: str, fault: Fault | None) -> Iterator[str]:
        call = f"{self.settings.number}.{next(self._numbers)}"
        self._append(
            id=call,
            instance=self.settings.number,
            function=function,
            order=order["number"],
            branch=branch or call,
            fault=fault["kind"] if fault else "",
            start=time.monotonic(),
        )
        try:
            yield call
        finally:
            self._append(id=call, end=time.monotonic())

    def _append(self, **fields: object) -> None:
        with (self.settings.directory / CALLS_FILE).open("ab", buffering=0) as file:
            file.write(f"{json.dumps(fields)}\n".encode())


def _cause(fault: Fault) -> None:
    match fault["kind"]:
        case "frozen":
            signal.raise_signal(signal.SIGSTOP)
        case "killed":
            signal.raise_signal(signal.SIGKILL)
        case _:
            time.sleep(fault["seconds"])


class SqlShop(_Shop, DatabaseParticipant):
    def read_amount(self, db: Any, row: str) -> int:
        cursor = db.cursor()
        cursor.execute("SELECT amount FROM amounts WHERE name = %s", [row])
        return int(cursor.fetchone()[0])

    def write_amounts(self, db: Any, amounts: Mapping[str, int], call: str) -> None:
        cursor = db.cursor()
        for row, amount in amounts.items():
            cursor.execute("UPDATE amounts SET amount = %s WHERE name = %s", [amount, row])
        cursor.execute("INSERT INTO journal VALUES (%s)", [call])


class RedisShop(_Shop, RedisParticipant):
    def read_amount(self, db: Any, row: str) -> int:
        return int(db.get(f"{self.settings.name}:{row}"))

    def write_amounts(self, db: Any, amounts: Mapping[str, int], call: str) -> None:
        for row, amount in amounts.items():
            db.set(f"{self.settings.name}:{row}", amount)
        db.rpush(f"{self.settings.name}:journal", call)


class Partner(DatabaseParticipant):
    """The second participant of some orders. It decides when and how they end."""

    settings: Settings

    def reserve(self, db: Any, order: PartnerPayload) -> None:
        end = time.monotonic() + _PARTNER_WAIT_S
        while not (self.settings.directory / order["awaits"]).exists() and time.monotonic() < end:
            time.sleep(0.02)
        if order["is_refused"]:
            raise VoteNo("sold out")

    def confirm(self, db: Any, order: PartnerPayload) -> None:
        pass

    def cancel(self, db: Any, order: PartnerPayload) -> None:
        pass


_CLASSES: Final = {"postgresql": SqlShop, "mariadb": SqlShop, "redis": RedisShop, "sqlite": Partner}


def run(settings: Settings) -> None:
    """Serve an instance in this process, which ``multiprocessing`` has started."""
    with settings.log.open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    os.environ["RAFTCOORD_URL"] = settings.cluster_url
    kind = _CLASSES[settings.store_url.partition(":")[0]]
    kind.settings = settings
    serve(
        lambda: kind(settings.name, settings.store_url), settings.name, on_ready=lambda _: settings.ready_file.touch()
    )


def _exit_with_parent() -> None:
    parent = parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)

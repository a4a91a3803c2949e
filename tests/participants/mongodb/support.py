"""Real MongoDB servers, and participants that use them."""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from zlib import crc32

import pymongo
import pytest

from raftcoord.participants.mongodb import MongoParticipant, VoteNo
from raftcoord.processes.ports import find_free_ports
from raftcoord.types import TxId, Vote
from tests.outbox.brokers import Broker
from tests.support.until import until

URL = "RAFTCOORD_TEST_MONGODB"
APP = "participant"
"""The ``appName`` of the clients that ``Server.failing`` affects."""

_OPTIONS = (
    "--bind_ip 127.0.0.1 --dbpath . --nounixsocket --wiredTigerCacheSizeGB 0.25 --setParameter enableTestCommands=1 "
    "--setParameter diagnosticDataCollectionEnabled=false"
)


class Server(Broker):
    """A mongod. ``db`` is a direct connection to its database ``shop``, which ``url`` names too."""

    name, client = "MongoDB", "pymongo"

    def __init__(self, directory: Path, *arguments: str) -> None:
        super().__init__(directory, "")
        (self.port,) = find_free_ports(1)
        self.host, self.arguments = f"127.0.0.1:{self.port}", arguments
        self.db: Any = pymongo.MongoClient(self.host, directConnection=True).shop
        self.admin = self.db.client.admin

    @property
    def url(self) -> str:
        return f"mongodb://{self.host}/shop?appName={APP}"

    def command(self) -> tuple[list[str], dict[str, str]]:
        return ["mongod", *_OPTIONS.split(), "--port", str(self.port)], {}

    def make_topic(self) -> None:
        self.admin.command("ping")

    def initiate(self, *others: Server) -> None:
        """Form a replica set with this server as its first primary."""
        members = [{"_id": at, "host": each.host} for at, each in enumerate((self, *others))]
        self.admin.command("replSetInitiate", {"_id": "rs0", "members": members})
        self.wait_until_primary()

    def wait_until_primary(self) -> None:
        until(lambda: self.admin.command("hello")["isWritablePrimary"], "a primary", seconds=90)

    def restart(self) -> None:
        """Kill the only member of a replica set, unless it is down, and start it again."""
        self.kill()
        self.start()
        self.wait_until_primary()

    def resume(self) -> None:
        assert self._process is not None
        os.killpg(self._process.pid, signal.SIGCONT)

    @contextmanager
    def failing(self, *commands: str, mode: Any = "alwaysOn", **how: Any) -> Iterator[None]:
        """Make ``commands`` fail for the clients of ``url``. ``how`` is the data of MongoDB's failCommand."""
        data = {"failCommands": commands, "appName": APP, **how}
        self.admin.command("configureFailPoint", "failCommand", mode=mode, data=data)
        try:
            yield
        finally:
            self.admin.command("configureFailPoint", "failCommand", mode="off")


@contextmanager
def started(directory: Path, *arguments: str) -> Iterator[Server]:
    """Run a server that is standalone, or not yet a member of a replica set."""
    if not shutil.which("mongod"):
        pytest.skip("NOT TESTED: mongod is missing. RAFTCOORD_INSTALL_SERVERS=1 scripts/test installs it")
    server = Server(directory, *arguments)
    with closing(server.db.client):
        try:
            server.start()
            yield server
        finally:
            server.kill()
            shutil.rmtree(directory / "journal", ignore_errors=True)  # 200 MB or more


@contextmanager
def running(directory: Path, *arguments: str) -> Iterator[Server]:
    """Run a replica set of one."""
    with started(directory, "--replSet", "rs0", *arguments) as server:
        server.initiate()
        yield server


class Scripted(MongoParticipant):
    """Calls ``function`` with ``db`` in every phase."""

    function: Callable[[Any], Any] = staticmethod(lambda db: None)

    def vote(self, function: Callable[[Any], Any], txid: TxId | None = None) -> Vote:
        self.function = function
        return self.prepare(txid or TxId.new(), None)

    def reserve(self, db: Any, payload: Any) -> None:
        self.function(db)

    confirm = cancel = reserve


def increment(db: Any) -> None:
    db.counters.update_one({"_id": "calls"}, {"$inc": {"value": 1}}, upsert=True)


def counter(db: Any) -> int:
    return int((db.counters.find_one("calls") or {"value": 0})["value"])


class Seats(MongoParticipant):
    def reserve(self, db: Any, seat: Any) -> dict[str, int]:
        if not isinstance(seat, str):
            raise VoteNo("no such seat")
        held = db.seats.count_documents({"owner": self._name})
        db.seats.insert_one({"_id": f"{self._name}:{seat}", "owner": self._name})
        return {"held": held}

    def confirm(self, db: Any, seat: str) -> None:
        db.sales.insert_one({"seat": seat, "owner": self._name})

    def cancel(self, db: Any, seat: str) -> None:
        db.seats.delete_one({"_id": f"{self._name}:{seat}"})


def seats_in(directory: Path) -> Seats:
    return Seats(f"seats{crc32(bytes(directory))}", os.environ[URL])

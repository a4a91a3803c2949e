"""Real MongoDB servers, and participants that use them."""

import os
import shutil
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any
from zlib import crc32

import pymongo
import pytest

from raftcoord.errors import AbortCause
from raftcoord.participants.mongodb import MongoParticipant, VoteNo
from raftcoord.processes.ports import find_free_ports
from raftcoord.types import TxId, Vote
from tests.outbox.brokers import Broker
from tests.support.until import until

NO_BEANIE = "NOT TESTED: Beanie, which has no release for this Python"
URL = "RAFTCOORD_TEST_MONGODB"
APP = "participant"
"""The ``appName`` of the clients that ``Server.failing`` affects."""

_OPTIONS = (
    "--bind_ip 127.0.0.1 --nounixsocket --setParameter enableTestCommands=1 "
    "--setParameter diagnosticDataCollectionEnabled=false"
)


class Server(Broker):
    """A mongod or mongos. ``db`` is a direct connection to its database ``shop``, which ``url`` names too."""

    name, client = "MongoDB", "pymongo"

    def __init__(self, directory: Path, *arguments: str) -> None:
        super().__init__(directory, "")
        (self.port,) = find_free_ports(1)
        self.host, self.arguments = f"127.0.0.1:{self.port}", arguments
        self._connect()

    def _connect(self) -> None:
        self.db: Any = pymongo.MongoClient(self.host, directConnection=True).shop
        self.admin = self.db.client.admin

    def disconnect(self) -> None:
        with pymongo.timeout(0.1):  # PyMongo would wait for a server that is down
            self.db.client.close()

    @property
    def url(self) -> str:
        return f"mongodb://{self.host}/shop?appName={APP}"

    def command(self) -> tuple[list[str], dict[str, str]]:
        program = "mongos" if "--configdb" in self.arguments else "mongod --dbpath . --wiredTigerCacheSizeGB 0.25"
        return [*program.split(), *_OPTIONS.split(), "--port", str(self.port)], {}

    def make_topic(self) -> None:
        self.admin.command("ping")

    def initiate(self, *others: Server) -> None:
        """Form a replica set with this server as its first primary."""
        members = [{"_id": at, "host": each.host} for at, each in enumerate((self, *others))]
        members[0]["priority"] = 2  # it takes over if another member wins the first election
        name = self.arguments[self.arguments.index("--replSet") + 1]
        self.admin.command("replSetInitiate", {"_id": name, "members": members})
        self.wait_until_primary()
        self.disconnect()  # a connection from before the initiation supports no sessions
        self._connect()

    def wait_until_primary(self) -> None:
        until(lambda: self.admin.command("hello")["isWritablePrimary"], "a primary", seconds=90)

    def restart(self) -> None:
        """Kill the only member of a replica set, unless it is down, and start it again."""
        self.kill()
        self.start()
        self.wait_until_primary()

    def stop(self) -> None:
        assert self._process is not None
        self._process.terminate()
        self._process.wait()
        self._process = None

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
    try:
        server.start()
        yield server
    finally:
        server.disconnect()
        server.kill()
        shutil.rmtree(directory / "journal", ignore_errors=True)  # 200 MB or more


@contextmanager
def running(directory: Path, *arguments: str) -> Iterator[Server]:
    """Run a replica set of one."""
    with started(directory, "--replSet", "rs0", *arguments) as server:
        server.initiate()
        yield server


@contextmanager
def sharded(directory: Path, *databases: str) -> Iterator[list[Server]]:
    """Run a cluster with one shard for each of ``databases``, and yield its two routers."""
    with ExitStack() as stack:
        config = stack.enter_context(running(directory / "config", "--configsvr"))
        routers = [stack.enter_context(started(directory / at, "--configdb", f"rs0/{config.host}")) for at in "ab"]
        for name in databases:
            shard = stack.enter_context(started(directory / name, "--shardsvr", "--replSet", name))
            shard.initiate()
            routers[0].admin.command("addShard", f"{name}/{shard.host}")
            routers[0].admin.command("enableSharding", name, primaryShard=name)
            routers[0].db.client[name].create_collection("counters")
        yield routers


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


def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call ``function`` outside the bound session."""
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(function, *arguments).result()


def refuse(db: Any) -> None:
    raise VoteNo("refused")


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


class ModelShop(Scripted):
    """A subclass's ``reserve`` decrements the product's ``left``, and inserts an order with a unique ``number``."""

    after_read: Callable[[], Any] = staticmethod(lambda: None)
    after_write: Callable[[], Any] = staticmethod(lambda: None)


def check_models(shop: ModelShop, db: Any, orders: str) -> None:
    """Check a commit, a cancel, a duplicate key, a write conflict and a no vote. ``db`` is a synchronous database."""

    def books() -> tuple[int, list[int]]:
        return db.products.find_one()["left"], db[orders].distinct("number")

    db.products.insert_one({"left": 10})
    first, second = TxId.new(), TxId.new()
    assert shop.prepare(first, 1) == shop.prepare(second, 2) == Vote.yes()
    shop.commit(first)
    shop.abort(second)
    assert books() == (9, [1])

    duplicate = shop.prepare(TxId.new(), 1)
    assert (duplicate.cause, "duplicate key" in duplicate.reason, books()) == (AbortCause.VOTED_NO, True, (9, [1]))

    shop.after_read = lambda: in_thread(db.products.update_one, {"left": 9}, {"$set": {"left": 100}})
    assert (shop.prepare(TxId.new(), 3), books()) == (Vote.yes(), (99, [1, 3]))

    shop.after_write = lambda: refuse(db)
    assert (shop.prepare(TxId.new(), 4).reason, books()) == ("refused", (99, [1, 3]))

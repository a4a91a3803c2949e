"""Replicated servers whose faults lose no acknowledged commit. Each fault returns when every server runs again."""

import shutil
import signal
import subprocess
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import pymongo

from raftcoord.tools.database_servers import DatabaseServer
from tests.judges.participants.store_events.stock import OPENING
from tests.judges.participants.store_events.stores import SQL_TABLES, Address, Amounts, require_program
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis
from tests.support.standby import Pair, query
from tests.support.until import until


class Topology(ABC):
    """The servers, with the opening stock. The stack that is passed to the constructor stops them."""

    url: str

    @abstractmethod
    def kill_server(self) -> None:
        """Kill the primary, and start it again."""

    @abstractmethod
    def switch_over(self) -> None:
        """Let the primary hand its role to a replica."""

    @abstractmethod
    def fail_over(self) -> None:
        """Kill the primary, and promote a replica that has every acknowledged commit."""

    @abstractmethod
    def read_amounts(self) -> Amounts: ...

    @abstractmethod
    def read_journal(self) -> list[str]: ...


class PostgreSql(Topology):
    """A primary and a synchronous standby. A former primary becomes the standby from a new base backup."""

    def __init__(self, stack: ExitStack) -> None:
        settings = {"synchronous_standby_names": "*", "wal_retrieve_retry_interval": "50ms", "wal_keep_size": "256MB"}
        servers = []
        for _ in range(2):
            servers.append(DatabaseServer("postgresql", durable=True, settings=settings))
            stack.callback(servers[-1].stop)
        self._pair = Pair(*servers)
        self._pair.primary.start()
        self._rebuild_standby()
        for sql in SQL_TABLES:
            query(self._pair.primary, sql)
        self._address = stack.enter_context(closing(Address(self._pair.primary.port)))
        self.url = f"postgresql://postgres@127.0.0.1:{self._address.port}/postgres"

    def kill_server(self) -> None:
        self._pair.primary.kill()
        self._address.break_connections()
        self._pair.primary.start()
        self._pair.wait_until_synchronous()

    def switch_over(self) -> None:
        primary = self._pair.primary
        assert primary._process is not None
        primary._process.send_signal(signal.SIGINT)  # a fast shutdown sends the standby everything
        primary._process.wait()
        self._promote()

    def fail_over(self) -> None:
        self._pair.primary.kill()
        self._promote()

    def _promote(self) -> None:
        self._address.upstream = self._pair.standby.port  # first, so that the participant meets the standby too
        self._address.break_connections()
        self._pair.promote()
        self._pair = Pair(self._pair.standby, self._pair.primary)
        self._rebuild_standby()

    def _rebuild_standby(self) -> None:
        standby = self._pair.standby
        data = standby.directory / "data"
        shutil.rmtree(data)
        recipe: Any = standby.recipe
        options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync", f"--dbname={self._pair.primary.url()}"]
        subprocess.run([recipe.bin / "pg_basebackup", "-D", data, *options], user=recipe.user, cwd="/", check=True)
        standby.start()
        self._pair.wait_until_synchronous()

    def read_amounts(self) -> Amounts:
        return Amounts(*query(self._pair.primary, "SELECT free, taken FROM stock")[0])

    def read_journal(self) -> list[str]:
        return [entry for (entry,) in query(self._pair.primary, "SELECT entry FROM journal")]


class Redis(Topology):
    """A primary and a replica. Replication is asynchronous, so a failover lets the replica catch up first."""

    def __init__(self, stack: ExitStack) -> None:
        require_program("redis-server")
        directory = Path(stack.enter_context(TemporaryDirectory()))
        self._primary, self._replica = (
            stack.enter_context(redis.running(directory / name, "--repl-diskless-sync-delay", "0")) for name in "ab"
        )
        self._primary.db.hset("stock", mapping={"free": OPENING, "taken": 0})
        self._follow()
        self._address = stack.enter_context(closing(Address(self._primary.port)))
        self.url = f"redis://127.0.0.1:{self._address.port}/0"

    def kill_server(self) -> None:
        self._primary.kill()
        self._address.break_connections()
        self._primary.start()
        self._follow()

    def switch_over(self) -> None:
        """The participant's connections stay with the former primary, which is then a replica."""
        self._primary.db.execute_command("FAILOVER")
        until(lambda: self._replica.db.info()["role"] == "master", "the switchover")
        self._swap_roles()
        until(lambda: self._replica.db.info()["master_failover_state"] == "no-failover", "the switchover's end")
        self._follow()

    def fail_over(self) -> None:
        self._primary.db.client_pause(60_000, all=False)
        offset = self._primary.db.info()["master_repl_offset"]
        until(lambda: self._replica.db.info()["slave_repl_offset"] >= offset, "the replica's last writes")
        self._primary.kill()
        self._swap_roles()
        self._address.break_connections()
        self._primary.db.replicaof("NO", "ONE")
        self._replica.start()
        self._follow()

    def _swap_roles(self) -> None:
        self._primary, self._replica = self._replica, self._primary
        self._address.upstream = self._primary.port

    def _follow(self) -> None:
        self._replica.db.replicaof("127.0.0.1", self._primary.port)

        def is_following() -> bool:
            info = self._replica.db.info()
            is_writing_file = info["aof_rewrite_in_progress"] or info["aof_rewrite_scheduled"]
            is_online = self._primary.db.info()["slave0"]["state"] == "online"
            return is_online and info["master_link_status"] == "up" and not is_writing_file

        until(is_following, "the replica")

    def read_amounts(self) -> Amounts:
        return Amounts(*map(int, self._primary.db.hmget("stock", "free", "taken")))

    def read_journal(self) -> list[str]:
        return [entry.decode() for entry in self._primary.db.lrange("journal", 0, -1)]


class MongoDb(Topology):
    """A replica set of three."""

    def __init__(self, stack: ExitStack) -> None:
        require_program("mongod")
        directory = Path(stack.enter_context(TemporaryDirectory()))
        self._servers = [stack.enter_context(mongodb.started(directory / name, "--replSet", "rs0")) for name in "abc"]
        members = [{"_id": at, "host": each.host} for at, each in enumerate(self._servers)]
        settings = {"electionTimeoutMillis": 3_000, "heartbeatIntervalMillis": 500}
        self._servers[0].admin.command("replSetInitiate", {"_id": "rs0", "members": members, "settings": settings})
        self._wait_for_members()
        self.url = f"mongodb://{','.join(each.host for each in self._servers)}/shop?replicaSet=rs0"
        self._db: Any = stack.enter_context(pymongo.MongoClient[Any](self.url)).shop
        self._db.stock.insert_one({"free": OPENING, "taken": 0})
        self._db.create_collection("journal")

    def kill_server(self) -> None:
        """Kill all members, because killing only the primary is a failover."""
        for server in self._servers:
            server.kill()
        for server in self._servers:
            server.start()
        self._wait_for_members()

    def switch_over(self) -> None:
        primary = self._wait_for_members()
        with suppress(pymongo.errors.AutoReconnect):
            primary.admin.command("replSetStepDown", 11)
        self._wait_for_members()

    def fail_over(self) -> None:
        primary = self._wait_for_members()
        primary.kill()
        others = [each for each in self._servers if each is not primary]
        until(lambda: any(each.admin.command("hello")["isWritablePrimary"] for each in others), "an election", 90)
        primary.start()
        self._wait_for_members()

    def _wait_for_members(self) -> mongodb.Server:
        """Wait for one primary and two secondaries, and return the primary."""

        def find_primary() -> mongodb.Server:
            roles = {each: each.admin.command("hello") for each in self._servers}
            assert sum(role["secondary"] for role in roles.values()) == len(roles) - 1
            return next(each for each, role in roles.items() if role["isWritablePrimary"])

        return until(find_primary, "the replica set", 90)

    def read_amounts(self) -> Amounts:
        found = self._db.stock.find_one()
        return Amounts(found["free"], found["taken"])

    def read_journal(self) -> list[str]:
        return [each["entry"] for each in self._db.journal.find()]


TOPOLOGIES: Final = {"postgresql": PostgreSql, "redis": Redis, "mongodb": MongoDb}

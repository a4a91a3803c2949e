"""Replicated servers with the database ``bank``, and a name that can move between them."""

import itertools
import os
import re
import shutil
import signal
import socket
from abc import ABC, abstractmethod
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

from raftcoord.databases import drivers
from raftcoord.databases.database import ServerNotInstalled
from raftcoord.databases.session import execute
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.proxy import Proxy
from tests.judges.participants.replicated.bank import TABLES
from tests.support.standby import primary_and_standby
from tests.support.until import until

GALERA_LIBRARY: Final = Path("/usr/lib/galera/libgalera_smm.so")
_GALERA_TRANSFER: Final = """#!/bin/sh
case "$2" in
joiner) echo ready 127.0.0.1; echo {position} ;;
donor) echo done {position} ;;
esac
"""
"""A state transfer for a node that already has a copy of the data. Galera itself sends the later commits.

MariaDB's own scripts are only in the package that starts a service.
"""


def query(url: str, *statements: str) -> list[tuple[Any, ...]]:
    """Run the statements on a new connection, and return the rows of the last one."""
    with closing(drivers.connect(url)) as session:
        results = [execute(session, sql, reads=sql.startswith(("SELECT", "SHOW"))) for sql in statements]
        return [tuple(row) for row in results[-1].rows]


def make_url(server: DatabaseServer, port: int | None = None) -> str:
    """Return the participant's URL. Its user is not a superuser, who could write to a read-only MariaDB."""
    return f"{server.database.name}://app@127.0.0.1:{port or server.port}/bank"


def create_bank(server: DatabaseServer) -> None:
    """Create the user, the database and the participant's empty tables."""
    if server.database.name == "postgresql":
        query(server.url(), "CREATE ROLE app LOGIN")
        server.create_database("bank")
        query(server.url(), "ALTER DATABASE bank OWNER TO app")
    else:
        server.create_database("bank")
        query(server.url(), "CREATE USER app@'127.0.0.1'", "GRANT ALL ON bank.* TO app@'127.0.0.1'")
    query(make_url(server), *TABLES)


def make_server(stack: ExitStack, kind: str, settings: dict[str, str] | None = None) -> DatabaseServer:
    server = DatabaseServer(kind, settings=settings)
    stack.callback(server.stop)
    return server


class Name(Proxy):
    """Stands for a host name or a load balancer. New connections take turns among its servers."""

    def __init__(self, server: DatabaseServer) -> None:
        self._ports = itertools.cycle([server.port])
        super().__init__(server.port)
        self.url = make_url(server, self.port)

    @property
    def upstream(self) -> int:
        return next(self._ports)

    @upstream.setter
    def upstream(self, port: int) -> None:
        self._ports = itertools.cycle([port])

    def point_at(self, *servers: DatabaseServer) -> None:
        """Break the open connections, and lead the new ones to ``servers``."""
        self._ports = itertools.cycle([server.port for server in servers])
        for each in list(self._sockets):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        while self._listening.fileno() != -1:
            super()._accept()  # it returns if the server is down


class Topology(ABC):
    """A primary and its standby. The stack that is passed to the constructor stops them."""

    primary: DatabaseServer
    standby: DatabaseServer

    @abstractmethod
    def promote(self) -> None:
        """Make the standby a writer, once it has applied the received commits."""


class Replication(Topology):
    """A topology whose standby is read-only."""

    sessions_sql: str
    """Counts the participant's sessions."""

    @abstractmethod
    def stop_writes(self) -> None:
        """Let the primary finish its commits, and accept no more."""

    @abstractmethod
    def disconnect_standby(self) -> None:
        """Keep later commits from the standby."""

    @abstractmethod
    def set_replay(self, *, is_running: bool) -> None:
        """Pause or resume the replay. The standby still receives and confirms commits."""


class PostgreSql(Replication):
    sessions_sql = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'"

    def __init__(self, stack: ExitStack, *, is_synchronous: bool) -> None:
        self._pair = stack.enter_context(primary_and_standby(is_synchronous=is_synchronous))
        self.primary = self._pair.primary
        self.standby = self._pair.standby

    def promote(self) -> None:
        if not self.standby.recipe.is_ready():
            self.standby.start()
        self._pair.promote()

    def stop_writes(self) -> None:
        self.primary.recipe.stop_signal = signal.SIGINT  # a fast shutdown sends the standby everything
        self.primary.stop()

    def disconnect_standby(self) -> None:
        self.standby.kill()

    def set_replay(self, *, is_running: bool) -> None:
        query(self.standby.url(), f"SELECT pg_wal_replay_{'resume' if is_running else 'pause'}()")


class MariaDb(Replication):
    """Its settings are those of the manual. ``kind`` is "mariadb" or "mysql"."""

    sessions_sql = "SELECT count(*) FROM information_schema.processlist WHERE user = 'app'"

    def __init__(self, stack: ExitStack, kind: str, *, is_synchronous: bool) -> None:
        settings = {"log-bin": "log", "relay-log": "relay", "sync-binlog": "1", "innodb-flush-log-at-trx-commit": "1"}
        if kind == "mysql":
            source, replica = "source", "replica"
            settings |= {"gtid-mode": "ON", "enforce-gtid-consistency": "ON"}
            settings["plugin-load"] = "semisync_source.so;semisync_replica.so"
            follow = "CHANGE REPLICATION SOURCE TO SOURCE_AUTO_POSITION = 1"
        else:
            source, replica = "master", "slave"
            follow = "CHANGE MASTER TO MASTER_USE_GTID = slave_pos"
        waits = {
            f"rpl-semi-sync-{source}-enabled": "ON" if is_synchronous else "OFF",
            f"rpl-semi-sync-{source}-wait-point": "AFTER_SYNC",
            f"rpl-semi-sync-{source}-timeout": "86400000",
        }
        confirms = {f"rpl-semi-sync-{replica}-enabled": "ON", "read-only": "ON"}
        self.primary = make_server(stack, kind, {**settings, **waits, "server-id": "1"})
        self.standby = make_server(stack, kind, {**settings, **confirms, "server-id": "2"})
        (self.standby.directory / "data/auto.cnf").unlink(missing_ok=True)  # a copy of MySQL's data has the same UUID
        self.primary.start()
        self.standby.start()
        address = f"{source}_host = '127.0.0.1', {source}_port = {self.primary.port}, {source}_user = 'root'"
        query(self.standby.url(), f"{follow}, {address}, {source}_connect_retry = 1", "START REPLICA")

    def promote(self) -> None:
        self.disconnect_standby()
        until(lambda: "has read all relay log" in str(query(self.standby.url(), "SHOW REPLICA STATUS")), "the replay")
        query(self.standby.url(), "STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = OFF")

    def stop_writes(self) -> None:
        query(self.primary.url(), "SET GLOBAL read_only = ON")

    def disconnect_standby(self) -> None:
        query(self.standby.url(), "STOP REPLICA IO_THREAD")

    def set_replay(self, *, is_running: bool) -> None:
        query(self.standby.url(), f"{'START' if is_running else 'STOP'} REPLICA SQL_THREAD")


class Galera(Topology):
    """Three writers. The others start from a copy of the first one's data."""

    def __init__(self, stack: ExitStack) -> None:
        if not GALERA_LIBRARY.exists():
            raise ServerNotInstalled(f"{GALERA_LIBRARY} was not found (apt-get install galera-4)", "Galera")
        first, *others = (f"127.0.0.1:{port}" for port in find_free_ports(3))
        self.nodes = [self._make_node(stack, first, join="")]
        self.nodes += [self._make_node(stack, address, join=first) for address in others]
        self.primary, self.standby, _ = self.nodes
        self._copy_first_state()
        script = self.primary.directory / "wsrep_sst_copied"
        state = (self.primary.directory / "data/grastate.dat").read_text()
        script.write_text(_GALERA_TRANSFER.format(position=":".join(re.findall(r"(?:uuid|seqno): +(\S+)", state))))
        script.chmod(0o755)
        with patch.dict(os.environ, PATH=f"{script.parent}{os.pathsep}{os.environ['PATH']}"):
            for node in self.nodes:
                self._start_node(node)
                stack.callback(node.kill)  # leaving the cluster takes seconds

    def _make_node(self, stack: ExitStack, address: str, join: str) -> DatabaseServer:
        transfers = f"127.0.0.1:{find_free_ports(1)[0]}"
        # Without the high limit, flow control would stop the writers while a node lags.
        options = f"gmcast.listen_addr=tcp://{address};ist.recv_addr={transfers};gcache.size=16M;gcs.fc_limit=9999"
        settings = {
            "wsrep-on": "ON",
            "wsrep-provider": str(GALERA_LIBRARY),
            "wsrep-provider-options": options,
            "wsrep-cluster-address": f"gcomm://{join}",
            "wsrep-node-address": address,
            "wsrep-sst-method": "copied",
            "binlog-format": "ROW",
            "innodb-autoinc-lock-mode": "2",
            "innodb-flush-log-at-trx-commit": "1",
        }
        return make_server(stack, "mariadb", settings)

    def _start_node(self, node: DatabaseServer) -> None:
        node.start()
        until(lambda: self._read_status(node, "wsrep_local_state_comment") == "Synced", "the node's start")

    def _copy_first_state(self) -> None:
        self._start_node(self.primary)
        query(self.primary.url(), "SHUTDOWN")
        until(lambda: not (self.primary.directory / "pid").exists(), "the node's shutdown")
        self.primary.kill()
        for node in self.nodes[1:]:
            shutil.copytree(self.primary.directory / "data", node.directory / "data", dirs_exist_ok=True)

    def promote(self) -> None:
        until(lambda: self._read_status(self.standby, "wsrep_cluster_size") == "2", "the new membership")

    def delay_other_nodes(self) -> None:
        """Commit a batch on the primary that takes the others seconds, because they scan the table for each row."""
        url = make_url(self.primary)
        query(url, "CREATE TABLE batch (number INT)", "INSERT INTO batch SELECT seq FROM seq_1_to_5000")
        query(url, "UPDATE batch SET number = -number")

    def _read_status(self, node: DatabaseServer, name: str) -> str:
        return str(query(node.url(), f"SHOW STATUS LIKE '{name}'")[0][1])


def start_topology(stack: ExitStack, database: str, *, is_synchronous: bool) -> Topology:
    """Start the servers. Raises ServerNotInstalled."""
    if database == "postgresql":
        return PostgreSql(stack, is_synchronous=is_synchronous)
    return Galera(stack) if database == "galera" else MariaDb(stack, database, is_synchronous=is_synchronous)

"""A PostgreSQL primary with a synchronous standby.

with primary_and_standby() as pair:
    pair.standby.kill()  # commits on the primary wait
    until(pair.waiting)
    pair.fail_over()
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import psycopg

from raftcoord.tools.database_servers import DatabaseServer, list_child_pids
from tests.support.until import until


def query(server: DatabaseServer, sql: str) -> list[tuple[Any, ...]]:
    """Run ``sql`` in the database postgres as the superuser, in autocommit mode, and return its rows."""
    with psycopg.connect(server.url(), autocommit=True) as connection:
        cursor = connection.execute(sql.encode())
        return cursor.fetchall() if cursor.description else []


@contextmanager
def hung(server: DatabaseServer) -> Iterator[None]:
    """Suspend all processes of ``server``. Its port still accepts connections, but nothing answers."""
    assert server.pid is not None
    os.kill(server.pid, signal.SIGSTOP)  # first, so that it does not fork
    pids = [*list_child_pids(server.pid), server.pid]
    _send(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        _send(pids, signal.SIGCONT)


def _send(pids: list[int], number: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


@dataclass
class Pair:
    """Both servers. ``kill`` and ``start`` of the standby stop and continue the replication."""

    primary: DatabaseServer
    standby: DatabaseServer

    def url(self, database: str = "postgres") -> str:
        """A URL with both hosts, which leads to the first one that accepts writes."""
        hosts = f"127.0.0.1:{self.primary.port},127.0.0.1:{self.standby.port}"
        return f"postgresql://postgres@{hosts}/{database}?target_session_attrs=read-write"

    def wait_until_synchronous(self) -> None:
        """Wait until the standby is connected, and commits on the primary wait for it."""
        until(lambda: query(self.primary, "SELECT sync_state FROM pg_stat_replication") == [("sync",)], "the standby")

    def waiting(self) -> list[int]:
        """The pids of the primary's sessions that wait for the standby."""
        return [pid for (pid,) in query(self.primary, "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep'")]

    def promote(self) -> None:
        """Make the standby a primary, without a standby of its own. The old primary is not changed."""
        assert query(self.standby, "SELECT pg_promote()") == [(True,)]

    def fail_over(self) -> None:
        """Kill the primary, start the standby if it is down, and promote it."""
        self.primary.kill()
        if not self.standby.recipe.is_ready():
            self.standby.start()
        self.promote()


@contextmanager
def primary_and_standby(*, is_synchronous: bool = True) -> Iterator[Pair]:
    """Start both servers, and stop them afterwards. Raises ServerNotInstalled if PostgreSQL is not installed."""
    with ExitStack() as stack:
        primary = DatabaseServer("postgresql", settings={"synchronous_standby_names": "*" if is_synchronous else ""})
        stack.callback(primary.stop)
        follow = {
            "primary_conninfo": f"host=127.0.0.1 port={primary.port} user=postgres",
            "wal_retrieve_retry_interval": "50ms",
            "max_connections": "100",  # at least the value that initdb has recorded
        }
        standby = DatabaseServer("postgresql", settings=follow)
        stack.callback(standby.stop)
        data = standby.directory / "data"
        shutil.rmtree(data)  # a copy of a primary that has never run is a valid base backup
        subprocess.run(["cp", "-a", primary.directory / "data", data], check=True)
        (data / "standby.signal").touch()
        shutil.chown(data / "standby.signal", data.stat().st_uid)
        primary.start()
        standby.start()
        pair = Pair(primary, standby)
        if is_synchronous:
            pair.wait_until_synchronous()
        yield pair

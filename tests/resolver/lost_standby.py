"""Servers whose commits wait for a standby, for the tests of the resolver, the worker and the relay."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from raftcoord import limits
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import Bank, MariaDbBank, PostgreSqlBank
from tests.support.standby import hung, primary_and_standby
from tests.support.until import until

TIME_LIMIT_MS = 1_000
UNREPLICATED_DATABASE = "unreplicated"
"""On MariaDB, the commits of a database with this name never wait."""

_BUSY_SESSIONS = {
    "postgresql": "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() "
    "AND wait_event_type IN ('IPC', 'Lock')",
    "mariadb": "SELECT id FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID() "
    "AND command = 'Query' AND time_ms > 200",
}


@dataclass
class Replicated:
    """A bank on a primary. Its commits wait while ``without_standby`` is entered."""

    bank: Bank
    primary: DatabaseServer
    without_standby: Callable[[], AbstractContextManager[None]]

    def count_waiting(self) -> int:
        """Return the number of sessions that wait for the standby, or for another session that does."""
        return len(self.bank.sql(_BUSY_SESSIONS[self.bank.kind]))


@pytest.fixture(params=["postgresql", "mariadb"])
def replicated(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Replicated]:
    """Start both servers, and shorten the time limit of raftcoord's statements."""
    request.getfixturevalue(request.param)  # skips the test if the server is not installed
    with replicated_bank(request.param) as made:
        monkeypatch.setattr(limits, "RESOURCE_ANSWER_MS", TIME_LIMIT_MS)
        yield made


@contextmanager
def replicated_bank(kind: str) -> Iterator[Replicated]:
    if kind == "postgresql":
        with primary_and_standby() as pair, closing(PostgreSqlBank(pair.primary)) as bank:
            yield Replicated(bank, pair.primary, partial(hung, pair.standby))
    else:
        with _semi_synchronous_pair() as (primary, replica), closing(MariaDbBank(primary)) as other:
            yield Replicated(other, primary, partial(_disconnected, replica))


@contextmanager
def _semi_synchronous_pair() -> Iterator[tuple[DatabaseServer, DatabaseServer]]:
    waits = {"log-bin": "binlog", "rpl-semi-sync-master-enabled": "1", "rpl-semi-sync-master-timeout": "3600000"}
    with ExitStack() as stack:
        settings = {"server-id": "1", "binlog-ignore-db": UNREPLICATED_DATABASE, **waits}
        primary = DatabaseServer("mariadb", settings=settings)
        stack.callback(primary.stop)
        replica = DatabaseServer("mariadb", settings={"server-id": "2", "rpl-semi-sync-slave-enabled": "1"})
        stack.callback(replica.stop)
        primary.start()
        replica.start()
        _run(replica, f"CHANGE MASTER TO MASTER_HOST = '127.0.0.1', MASTER_PORT = {primary.port}, MASTER_USER = 'root'")
        _run(replica, "START SLAVE IO_THREAD")
        until(lambda: _run(primary, "SHOW STATUS LIKE 'Rpl_semi_sync_master_clients'")[0][1] == "1", "the replica")
        yield primary, replica


@contextmanager
def _disconnected(replica: DatabaseServer) -> Iterator[None]:
    _run(replica, "STOP SLAVE IO_THREAD")
    try:
        yield
    finally:
        _run(replica, "START SLAVE IO_THREAD")


def _run(server: DatabaseServer, sql: str) -> list[tuple[Any, ...]]:
    with closing(drivers.connect(server.url())) as session:
        session.answer_s = None
        return execute(session, sql, reads=True).rows

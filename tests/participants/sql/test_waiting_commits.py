"""While commits wait for a lost standby, a thread leaves one session on the server, whatever work it does."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import Any, NamedTuple

import pytest

from raftcoord import RaftcoordError
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.sql import commits, connection_check, connections
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.databases.banks import new_database
from tests.participants.sql.orm.services import create_service
from tests.support.new_process import NewProcess

_LIMIT_S = 0.3
_ATTEMPTS = 10


class Replication(NamedTuple):
    """A server without a standby, and the SQL that makes its commits wait for one."""

    settings: dict[str, str]
    hold: list[str]
    release: list[str]
    list_waiting: str


REPLICATIONS = {
    "postgresql": Replication(
        {},
        # Commits wait only after the checkpointer has read the setting.
        ["ALTER SYSTEM SET synchronous_standby_names = nobody", "SELECT pg_reload_conf()", "CHECKPOINT"],
        ["ALTER SYSTEM RESET synchronous_standby_names", "SELECT pg_reload_conf()", "CHECKPOINT"],
        "SELECT query FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
    ),
    "mariadb": Replication(
        {"server-id": "1", "log-bin": "binlog", "rpl-semi-sync-master-timeout": "3600000"},
        ["SET GLOBAL rpl_semi_sync_master_enabled = 1"],
        ["SET GLOBAL rpl_semi_sync_master_enabled = 0"],
        "SELECT info FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync ACK%'",
    ),
}


class Shop(DatabaseParticipant):
    check_durability = False

    def reserve(self, db: Any, payload: str) -> None:
        if payload == "refused":
            raise VoteNo("sold out")

    def confirm(self, db: Any, payload: str) -> None: ...

    def cancel(self, db: Any, payload: str) -> None: ...


def vote(shop: Shop) -> Callable[[], object]:
    return lambda: shop.prepare(TxId.new(), "accepted")


def commit(shop: Shop) -> Callable[[], object]:
    txid = TxId.new()
    assert shop.prepare(txid, "accepted")
    return partial(shop.commit, txid)


def abort_after_no_vote(shop: Shop) -> Callable[[], object]:
    txid = TxId.new()
    assert not shop.prepare(txid, "refused")
    return partial(shop.abort, txid)


def repeat_commit(shop: Shop) -> Callable[[], object]:
    (work := commit(shop))()
    return work


def delete_expired_branch(shop: Shop) -> Callable[[], object]:
    shop.prepared()  # the first sweep keeps recent branches
    commit(shop)()
    shop._retention_ms = 0
    time.sleep(0.002)
    return shop.prepared


def join_cluster(shop: Shop) -> Callable[[], object]:
    return partial(shop.join, "0123456789abcdef")


KINDS_OF_WORK = (vote, commit, abort_after_no_vote, repeat_commit, delete_expired_branch, join_cluster)
"""Each prepares a participant, and returns work that writes."""


def detects_standby(shop: Shop, work: Callable[[], object]) -> bool:
    for _ in range(_ATTEMPTS):
        with suppress(RaftcoordError):
            work()
        if "synchronous standby" in shop.state_trouble():
            return True
    return False


def work_without_standby(database: str, url: str, source: str) -> tuple[list[str], int]:
    """Return the kinds of work that have not detected the standby's absence, and the number of waiting sessions."""
    replication = REPLICATIONS[database]
    vars(connection_check)["_STALLED_S"] = 0.0
    service = None if source == "url" else create_service(source, url, "")
    shop_class = service.adapt(Shop) if service else Shop
    target = service.make_adapter(url) if service else url
    shops = [shop_class(f"shop{number}", target) for number in range(len(KINDS_OF_WORK))]
    works = [kind(shop) for kind, shop in zip(KINDS_OF_WORK, shops, strict=True)]
    with closing(drivers.connect(url)) as admin, ThreadPoolExecutor(len(shops)) as threads:
        for sql in replication.hold:
            execute(admin, sql)
        try:
            vars(commits)["STATEMENT_TIMEOUT_S"] = vars(connections)["STATEMENT_TIMEOUT_S"] = _LIMIT_S
            shop_class._time_limit_s = lambda *_: _LIMIT_S
            detected = list(threads.map(detects_standby, shops, works))
            waiting = execute(admin, replication.list_waiting, reads=True).rows
        finally:
            for sql in replication.release:
                execute(admin, sql)
    return [kind.__name__ for kind, found in zip(KINDS_OF_WORK, detected, strict=True) if not found], len(waiting)


@pytest.fixture(scope="module")
def server(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    request.getfixturevalue(request.param)  # skips the test if the server is not installed
    server = DatabaseServer(request.param, settings=REPLICATIONS[request.param].settings)
    try:
        server.start()
        yield server
    finally:
        server.stop()


SAMPLE = (("postgresql", "url"), ("mariadb", "sqlalchemy"))


@pytest.mark.slow("it starts a server")
@pytest.mark.parametrize(
    ("server", "source"),
    [
        pytest.param(database, source, marks=() if (database, source) in SAMPLE else pytest.mark.nightly)
        for database in REPLICATIONS
        for source in ("url", "sqlalchemy", "async", "django")
    ],
    indirect=["server"],
)
def test_no_work_leaves_a_second_session(server: DatabaseServer, source: str, in_new_process: NewProcess) -> None:
    url = server.create_database(new_database())
    undetected, sessions = in_new_process(work_without_standby, server.database.name, url, source)
    assert undetected == []
    assert sessions <= len(KINDS_OF_WORK)

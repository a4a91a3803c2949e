"""Only a waiting COMMIT that the program may have sent counts as a stalled commit."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest

from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.databases.stalled_commits import StalledCommits
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.until import until

FIND_QUERY = "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock' AND time >= 1"
FIND_WAITING_COMMIT = "SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for semi-sync ACK%'"


def describe_after_loss(url: str) -> str:
    stalled = StalledCommits(stalled_s=0.0)
    stalled.record_lost_connection()
    with closing(drivers.connect(url)) as session:
        return stalled.describe(session)


@pytest.fixture
def primary() -> Iterator[DatabaseServer]:
    """A PostgreSQL without its standby. A commit waits only if its session asks for that."""
    settings = {"synchronous_standby_names": "nobody", "synchronous_commit": "local"}
    server = DatabaseServer("postgresql", settings=settings)
    try:
        server.start()
        yield server
    finally:
        server.stop()


def test_commit_of_another_database_or_user_does_not_count(primary: DatabaseServer) -> None:
    shop_url, reports_url = primary.create_database("shop"), primary.create_database("reports")
    with (
        closing(drivers.connect(shop_url)) as session,
        closing(drivers.connect(shop_url)) as waiting,
        ThreadPoolExecutor(1) as pool,
    ):
        execute(session, "CREATE ROLE monitor LOGIN PASSWORD 'secret' IN ROLE pg_monitor")
        execute(session, "CHECKPOINT")  # commits wait only after the checkpointer has read the setting
        execute(waiting, "SET synchronous_commit = on")
        pool.submit(execute, waiting, "CREATE TABLE orders ()")
        try:
            until(lambda: describe_after_loss(shop_url), "the commit to wait")
            assert describe_after_loss(reports_url) == ""
            assert describe_after_loss(re.sub("//.*@", "//monitor:secret@", shop_url)) == ""
        finally:
            execute(session, "SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'")


@pytest.fixture(params=["mariadb", "mysql"])
def semi_synchronous(request: pytest.FixtureRequest) -> Iterator[DatabaseServer]:
    """A server without its standby. Once commits must wait, the later ones queue behind the first."""
    request.getfixturevalue(request.param)  # skips the test if the server is not installed
    settings = {
        "server-id": "1",
        "log-bin": "binlog",
        "rpl-semi-sync-master-timeout": "3600000",
        "rpl-semi-sync-master-wait-point": "AFTER_SYNC",
    }
    if request.param == "mysql":
        settings = {"plugin-load-add": "semisync_master.so", **settings}
    server = DatabaseServer(request.param, settings=settings)
    try:
        server.start()
        yield server
    finally:
        server.stop()


@pytest.mark.slow("it starts a server")
def test_commit_counts_only_in_its_database_even_if_it_is_queued(semi_synchronous: DatabaseServer) -> None:
    insert = "INSERT INTO orders VALUES (1)"
    prepare = ["XA START '{name}'", insert, "XA END '{name}'", "XA PREPARE '{name}'"]
    programs = {
        "leading": [insert],
        "autocommit": [insert],
        "plain": ["BEGIN", insert, "COMMIT"],
        "xa_commit": [*prepare, "XA COMMIT '{name}'"],
        "xa_rollback": [*prepare, "XA ROLLBACK '{name}'"],
    }
    urls = {name: semi_synchronous.create_database(name) for name in programs}
    with ExitStack() as stack:
        sessions = {name: stack.enter_context(closing(drivers.connect(url))) for name, url in urls.items()}
        for name, statements in programs.items():
            for sql in ("CREATE TABLE orders (id INT)", *statements[:-1]):
                execute(sessions[name], sql.format(name=name))
        admin = stack.enter_context(closing(drivers.connect(semi_synchronous.url())))
        pool = stack.enter_context(ThreadPoolExecutor(len(programs)))
        execute(admin, "SET GLOBAL rpl_semi_sync_master_enabled = 1")
        stack.callback(execute, admin, "SET GLOBAL rpl_semi_sync_master_enabled = 0")
        for name, statements in programs.items():
            assert describe_after_loss(urls[name]) == ""
            pool.submit(execute, sessions[name], statements[-1].format(name=name))
            until(partial(describe_after_loss, urls[name]), f"the commit in {name} to count")
            until(lambda: execute(admin, FIND_WAITING_COMMIT, reads=True).rows, "the first commit to wait")


def test_query_that_ends_in_the_word_commit_is_not_a_commit(own_mariadb: DatabaseServer) -> None:
    url = own_mariadb.create_database("builds")
    with (
        closing(drivers.connect(url)) as session,
        closing(drivers.connect(url)) as other,
        ThreadPoolExecutor(1) as pool,
    ):
        execute(session, "DO GET_LOCK('report', 0)")
        pool.submit(execute, other, "SELECT GET_LOCK('report', 30) AS git_commit")
        until(lambda: execute(session, FIND_QUERY, reads=True).rows, "the query to wait")
        trouble = describe_after_loss(url)
        execute(session, "DO RELEASE_LOCK('report')")
    assert trouble == ""

"""While commits wait for a lost standby, a worker leaves a bounded number of sessions on the server."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest

import raftcoord
from raftcoord.databases import drivers
from raftcoord.databases.protocols import ConnectionLost
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import DriverSession, execute
from raftcoord.steps.home.choice import Home
from raftcoord.steps.home.pool import SessionPool, mark_worker_thread
from raftcoord.steps.home.states import JobState
from raftcoord.steps.jobs.runner import StepWorker
from tests.resolver.lost_standby import Replicated, replicated
from tests.steps.workers import fill
from tests.support.until import until

__all__ = ["replicated"]

pytestmark = pytest.mark.slow("it starts two servers, and waits for a time limit")


@raftcoord.task(name="test-lost-standby")
def do_nothing(key: str) -> None:
    pass


def run_sql(sql: str, session: DriverSession) -> None:
    execute(session, sql)


def test_worker_stops_writing_and_resumes(replicated: Replicated, caplog: pytest.LogCaptureFixture) -> None:
    home = Home([ResourceConfig.from_url("orders", replicated.bank.url)])
    with closing(home), closing(StepWorker(home, threads=1)) as worker:
        tasks = home.open().tasks
        fill(tasks, "test-lost-standby", JobState.WAITING, range(1, 21))
        tasks.update("1 = 1", arguments=do_nothing._dump_arguments((), {}))
        with replicated.without_standby():
            worker.start()
            until(lambda: replicated.count_waiting() > 3 or "synchronous standby" in caplog.text)
            assert replicated.count_waiting() <= 3
        # The tasks that an abandoned session has leased wait for the end of that lease.
        until(lambda: len(tasks.select(tasks.table.where(state=JobState.DONE))) >= 17)


def test_commit_that_began_later_does_not_refuse_connections(replicated: Replicated) -> None:
    """A slow standby always has such commits."""
    url = replicated.bank.url
    pool = SessionPool(partial(drivers.connect, url), is_file=False)
    worker = ThreadPoolExecutor(1, initializer=partial(mark_worker_thread, is_background=True))
    with closing(pool), worker, closing(drivers.connect(url)) as other, ThreadPoolExecutor(1) as thread:
        other.answer_s = None
        with replicated.without_standby(), pytest.raises(ConnectionLost):
            pool.run(lambda session: execute(session, "INSERT INTO accounts VALUES ('bob', 1)"))
        until(lambda: not replicated.count_waiting())
        replicated.bank.sql("SELECT pg_sleep(1)" if replicated.bank.kind == "postgresql" else "SELECT SLEEP(1)")
        with replicated.without_standby():
            thread.submit(execute, other, "INSERT INTO accounts VALUES ('carol', 1)")
            until(replicated.count_waiting)
            assert worker.submit(pool.run, partial(run_sql, "SELECT 1")).exception() is None


def test_request_can_read_while_its_earlier_commit_waits(replicated: Replicated) -> None:
    pool = SessionPool(partial(drivers.connect, replicated.bank.url), is_file=False)
    with closing(pool), replicated.without_standby():
        with pytest.raises(ConnectionLost):
            pool.run(lambda session: execute(session, "INSERT INTO accounts VALUES ('bob', 1)"))
        assert pool.run(lambda session: execute(session, "SELECT 1", reads=True)).rows == [(1,)]


def test_worker_does_not_write_on_the_session_of_a_request(replicated: Replicated) -> None:
    pool = SessionPool(partial(drivers.connect, replicated.bank.url), is_file=False)
    worker = ThreadPoolExecutor(1, initializer=partial(mark_worker_thread, is_background=True))
    with closing(pool), worker, replicated.without_standby():
        for name in ("bob", "carol"):
            write = worker.submit(pool.run, partial(run_sql, f"INSERT INTO accounts VALUES ('{name}', 1)"))
            assert isinstance(write.exception(), ConnectionLost)
            pool.run(partial(run_sql, "SELECT 1"))  # this leaves a session in the pool
        assert replicated.count_waiting() == 1

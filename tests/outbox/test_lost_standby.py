"""While commits wait for a lost standby, a relay leaves one session on the server."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from raftcoord.outbox.messages import count_unsent
from tests.databases.pooler import Pooler
from tests.outbox.programs import write
from tests.outbox.targets import Remembering, relaying, speaking
from tests.resolver.lost_standby import UNREPLICATED_DATABASE, Replicated, replicated
from tests.support.until import until

__all__ = ["replicated"]


@pytest.mark.slow("it starts two servers, and waits for a time limit")
@pytest.mark.parametrize(
    ("replicated", "is_pooled"), [("postgresql", True), ("mariadb", False)], indirect=["replicated"]
)
def test_relay_leaves_one_session_and_resumes(
    replicated: Replicated, is_pooled: bool, caplog: pytest.LogCaptureFixture
) -> None:
    url, target = replicated.bank.url, Remembering()
    with ExitStack() as stack:
        session = stack.enter_context(speaking(url))
        write(url, ["alice"])
        if is_pooled:  # the abandoned session then does not hold the topic's lock
            pooler = stack.enter_context(closing(Pooler(replicated.primary)))
            until(pooler.is_ready)
            url = pooler.url(url.rpartition("/")[2])
        with replicated.without_standby():
            stack.enter_context(relaying(url, target))
            until(lambda: replicated.count_waiting() > 1 or "synchronous standby" in caplog.text)
            assert replicated.count_waiting() == 1
        write(replicated.bank.url, ["bob"])
        until(lambda: not count_unsent(session, "orders", 10))
    assert [each.key for each in target.taken] == ["alice", "bob"]


@pytest.mark.slow("it starts two servers, and lets a commit wait")
@pytest.mark.parametrize("replicated", ["postgresql"], indirect=True)
def test_relay_whose_commits_do_not_wait_keeps_sending(replicated: Replicated) -> None:
    """One of the application's commits is waiting when the relay loses its connection."""
    bank, target = replicated.bank, Remembering()
    local_url = f"{bank.url}?options=-csynchronous_commit%3Dlocal"
    has_waited = "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query_start < now() - interval '2 s'"
    with speaking(bank.url), relaying(f"{local_url}&application_name=relay", target), ThreadPoolExecutor(1) as pool:
        with replicated.without_standby():
            pool.submit(write, bank.url, ["alice"])
            until(lambda: bank.sql(has_waited))
            assert bank.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'relay'")
            write(local_url, ["bob"])
            until(lambda: [each.key for each in target.taken] == ["bob"])
        until(lambda: [each.key for each in target.taken] == ["bob", "alice"])


@pytest.mark.slow("it starts two servers, and lets a commit wait")
@pytest.mark.parametrize("replicated", ["mariadb"], indirect=True)
def test_relay_of_a_database_that_is_not_replicated_keeps_sending(replicated: Replicated) -> None:
    """Another database's commit is waiting when the relay loses its connection."""
    bank, target = replicated.bank, Remembering()
    local_url = replicated.primary.create_database(UNREPLICATED_DATABASE)
    sessions = "SELECT id FROM information_schema.processlist WHERE "
    with speaking(bank.url), relaying(local_url, target), ThreadPoolExecutor(1) as pool, replicated.without_standby():
        pool.submit(write, bank.url, ["alice"])
        until(lambda: bank.sql(f"{sessions} state LIKE 'Waiting for semi-sync ACK%' AND time >= 2"))
        [(relay_id,)] = bank.sql(f"{sessions} db = '{UNREPLICATED_DATABASE}'")
        bank.sql(f"KILL {relay_id}")
        write(local_url, ["bob"])
        until(lambda: [each.key for each in target.taken] == ["bob"])

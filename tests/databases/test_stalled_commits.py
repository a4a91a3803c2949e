"""Only a waiting COMMIT counts as a stalled commit."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.databases.stalled_commits import StalledCommits
from raftcoord.tools.database_servers import DatabaseServer
from tests.support.until import until

FIND_QUERY = "SELECT 1 FROM information_schema.processlist WHERE state = 'User lock' AND time >= 1"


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
        stalled = StalledCommits(stalled_s=0.0)
        stalled.record_lost_connection()
        trouble = stalled.describe(session)
        execute(session, "DO RELEASE_LOCK('report')")
    assert trouble == ""

"""A keyed call succeeds while connections that are not enlisted fill the pooler."""

from contextlib import ExitStack, closing
from pathlib import Path

import psycopg
import pytest

from raftcoord import Attempt, limits, testing
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import SESSIONS, Pooler
from tests.steps.seats import Seats
from tests.support.new_process import NewProcess
from tests.support.until import until


def book_during_reads(url: str, count: int) -> list[str]:
    def book(tx: Attempt) -> None:
        with ExitStack() as stack:
            for _ in range(count):
                stack.enter_context(psycopg.connect(url)).execute("SELECT 1")
            tx.call(seats.hall, "opera")

    limits.RESOURCE_ANSWER_MS = 5000  # ends the deadlock sooner
    with testing.cluster(resources={"orders": url}) as cluster:
        seats = Seats(Path.cwd())
        cluster.serve(seats, seats.hall)
        cluster.client().run(book, key=seats.hall, timeout=30, attempts=1, wait="completed")
        return seats.sold


@pytest.mark.nightly
def test_call_does_not_wait_for_its_own_reads(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    with closing(PostgreSqlBank(postgresql)) as bank, closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready)
        url = pooler.url(bank.database)
        assert in_new_process(book_during_reads, url, SESSIONS) == ["opera"]
        assert in_new_process(book_during_reads, url, 1) == ["opera"]

"""A keyed call is declined because of a competitor, but not because of its duplicate."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftcoord import Attempt, testing
from tests.steps.seats import Seats
from tests.support.new_process import NewProcess


def book_while_the_seat_is_reserved(key: str) -> str:
    """Return the error of a request that ends while the request "first" holds the seat."""

    def second(tx: Attempt) -> None:
        tx.call(seats.hall, "opera", timeout=2)

    def first(tx: Attempt) -> str:
        tx.call(seats.hall, "opera")
        while True:  # on a loaded machine, the call can time out
            error = type(pool.submit(client.run, second, key=key, attempts=1, timeout=60).exception()).__name__
            if error in ("Declined", "RequestInProgress"):
                return error

    Path("orders.db").touch()
    with testing.cluster(resources={"orders": "sqlite:///orders.db"}) as cluster, ThreadPoolExecutor(1) as pool:
        seats = Seats(Path.cwd())
        cluster.serve(seats, seats.hall)
        client = cluster.client()
        return client.run(first, key="first", timeout=120)


@pytest.mark.nightly
def test_only_a_competitor_is_declined(in_new_process: NewProcess) -> None:
    assert in_new_process(book_while_the_seat_is_reserved, "first") == "RequestInProgress"
    assert in_new_process(book_while_the_seat_is_reserved, "competitor") == "Declined"

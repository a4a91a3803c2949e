"""The cases of this package. The default tests run each event, each way and each store but MySQL at least once."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache

import pytest

from raftcoord.participants.interface import Participant
from raftcoord.participants.serve import serve_in_thread
from tests.databases.connections import nightly
from tests.judges.participants.store_events.judge import CASES, Case, judge
from tests.judges.participants.store_events.site import Site
from tests.judges.participants.store_events.stock import make_stock
from tests.judges.participants.store_events.stores import STORES, Store
from tests.support.until import until

SAMPLE = (
    "sqlite/emptied/proxy/order",
    "sqlite/older/restart/outcome",
    "postgresql/moved/proxy/outcome",
    "postgresql/older/reconnect/order",
    "postgresql/lossy/proxy/order",
    "pgbouncer/moved/proxy/outcome",
    "mariadb/lossy/reconnect/order",
    "mariadb/older/restart/order",
    "redis/replaced/proxy/order",
    "redis/older/proxy/order",
    "redis/lossy/restart/outcome",
    "mongodb/emptied/proxy/outcome",
    "mongodb/older/proxy/outcome",
    "http/replaced/proxy/outcome",
    "http/older/reconnect/order",
)

pytestmark = [pytest.mark.cluster, pytest.mark.slow("it starts an instance, and waits for its sweeps")]


@pytest.fixture(scope="module")
def start_store() -> Iterator[Callable[[str], Store]]:
    """A function that returns a store, whose server starts at the first call."""
    with ExitStack() as stack:
        yield cache(lambda name: STORES[name](stack))


def list_marks(case: Case) -> list[pytest.MarkDecorator]:
    return [] if case.name in SAMPLE else [pytest.mark.nightly]


@pytest.mark.parametrize(
    "case", [pytest.param(case, id=case.name, marks=list_marks(case)) for case in CASES if not case.why_impossible]
)
def test_event_stops_orders_until_the_way_back(start_store: Callable[[str], Store], case: Case) -> None:
    judge(start_store(case.store), case)


@pytest.mark.parametrize("name", ["sqlite", *nightly("postgresql", "redis", "mongodb", "http")])
def test_restart_right_after_lost_commits_stops_orders(start_store: Callable[[str], Store], name: str) -> None:
    judge(start_store(name), Case(name, "older", "restart", "order", restarts_at_once=True))


@pytest.mark.nightly
@pytest.mark.parametrize("name", ["sqlite", "redis", "mongodb"])
def test_instance_recovers_if_the_data_returns_during_its_start(start_store: Callable[[str], Store], name: str) -> None:
    store = start_store(name)
    other = store.make_other_installation("stock")
    store.install()
    make_stock(store.url, "stock").close()
    right = store.read()
    store.write(other)

    def create() -> Participant:
        made = make_stock(store.url, "stock")
        store.write(right)
        return made

    with ExitStack() as stack:
        site = Site(stack)
        stack.callback(serve_in_thread(create, "stock", site.config))
        until(lambda: site.client.submit({"stock": store.make_payload(1, 1)}, timeout=2), "an order", 15)

"""kill -9 of a shop at each point of an order, with each kind of home database."""

import itertools
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from raftcoord import Unavailable, testing
from tests.steps import killed_shop
from tests.steps.shop import Shop
from tests.support.paths import ROOT
from tests.support.until import until

AT_EVERY_POINT = [
    pytest.param(driver, customer, 1, marks=pytest.mark.nightly)
    for driver in ("psycopg", "pymysql", "sqlite3")
    for customer in ("retries", "leaves")
]


@pytest.mark.slow("a process is killed at each point")
@pytest.mark.parametrize(
    ("driver", "customer", "stride"), [("psycopg", "leaves", 7), *AT_EVERY_POINT], indirect=["driver"]
)
def test_charges_match_orders_after_kill_at_any_point(shop: Shop, tmp_path: Path, customer: str, stride: int) -> None:
    def is_settled() -> bool:
        try:
            cluster.settle()
        except Unavailable:
            return False
        return not shop.orders.prepared() and not shop.stock.prepared()

    provider = tmp_path / "provider"
    provider.mkdir()
    with testing.cluster(shop.resources) as cluster:
        for point in itertools.count(0, stride):
            key, before = f"order-{point}", shop.spent[0]
            arguments = [str(cluster.config.path), str(provider), key, str(point)]
            ended = subprocess.run([sys.executable, "-m", killed_shop.__name__, *arguments], cwd=ROOT, timeout=60)
            assert ended.returncode in (0, -signal.SIGKILL)
            if customer == "retries":
                killed_shop.order(cluster.config, str(provider), key)
            until(is_settled, "the resolver and the worker")
            orders = shop.spent[0] - before
            calls = Counter(path.name.partition("-")[0] for path in provider.iterdir() if path.read_text() == key)
            assert shop.spent == (before + orders,) * 2
            assert (calls["charge"] - calls["refund"], calls["mail"]) == (orders, orders), point
            assert customer == "leaves" or (orders, calls["charge"]) == (1, 1), point
            if ended.returncode == 0:
                break
    assert point > 20

"""The keys in a home database are found through its resolver."""

import secrets
from collections.abc import Iterator
from typing import Any

import pytest

pytest.importorskip("uvicorn")
pytest.importorskip("starlette")
pytest.importorskip("prometheus_client")

from raftcoord import Transaction
from tests.node.http.dashboard.site import Site
from tests.support.browser import Browser
from tests.support.shell import Shell
from tests.support.until import until

REAL_TIME = True
pytestmark = pytest.mark.slow("starts a cluster and a resolver")

KEY = "Order `4711` é"


@pytest.fixture(scope="module", params=["postgresql", "mysql"])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    """A cluster with one order, which has called alice."""

    def order(tx: Transaction) -> None:
        tx.call("alice", -100)

    url = request.getfixturevalue(request.param).create_database(f"dashboard_{secrets.token_hex(4)}")
    with Site(tmp_path_factory.mktemp("site"), nodes=1, resources={"orders": url}) as made:
        made.start("alice")
        Shell(made.config).json("resource", "init", "orders")
        made.client.run(order, key=KEY, wait="completed")
        made.callback(made.cluster.resolver.kill)
        made.cluster.start_resolver()
        until(lambda: made.get("find", text=KEY)["rows"])
        yield made


def read_with_command(site: Site) -> Any:
    (request,) = Shell(site.config).json("txn", "why", "--key", KEY)["requests"]
    return request["attempts"][0]


def test_lookup_agrees_with_command_and_has_all_branches(site: Site) -> None:
    found = site.get("find", text=KEY)
    (row,) = found["rows"]
    assert (row["txid"], row["state"]) == (read_with_command(site)["txid"], "COMMITTED")
    assert (row["involved"], row["key"], found["complete"]) == (["alice", "orders"], KEY, True)
    assert site.get("find", text=KEY.lower())["rows"] == []


def test_page_shows_key_with_all_branches(page: Browser, site: Site) -> None:
    page.open(site.url).type("#text", KEY)
    shown = page.wait_for_text("#list", f"alice, orderskey {KEY}")
    assert f"{read_with_command(site)['txid']}committed" in shown
    page.click("#list button")
    page.wait_for_text("#one-answer", f"Its key is {KEY}")

"""With RAFTCOORD_URL=none, the test helpers start no node, and have the limits of production."""

import asyncio
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Aborted, Client, ConfigError, LocalProtocolError, testing
from tests.databases.banks import PostgreSqlBank, SqliteBank
from tests.databases.connections import ASYNC, add, connected, nightly
from tests.django.example import Example
from tests.testing import checkout
from tests.testing.checkout import pay, provider, thank
from tests.testing.crashing_shop import Shop

NEEDS_NODE = "needs a raftcoord node, but the cluster URL is 'none'"


@pytest.fixture(autouse=True)
def no_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_URL", "none")


class SmallShop(Shop):
    def check(self) -> None:
        orders, charges, refunds, mails = self.books()
        assert orders == charges - refunds == mails <= 1


@pytest.fixture
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    kind = getattr(request, "param", "sqlite")
    bank = SqliteBank(tmp_path / "orders.db") if kind == "sqlite" else PostgreSqlBank(request.getfixturevalue(kind))
    with closing(bank), testing.cluster({"orders": bank.url}) as cluster:
        (made := SmallShop({"orders": bank}, cluster)).reset()
        yield made


def test_cluster_starts_no_thread_and_opens_no_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket.socket, "listen", lambda *_: pytest.fail("a port was opened"))
    before = set(threading.enumerate())
    with closing(SqliteBank(tmp_path / "orders.db")) as bank, testing.cluster({"orders": bank.url}) as cluster:
        assert set(threading.enumerate()) <= before
        checkout.buy(cluster.client(), cluster.config, "key")
        assert bank.balance() == 101
    with pytest.raises(LocalProtocolError, match="closed"):
        cluster.client()


@pytest.mark.parametrize("shop", ["sqlite", "postgresql"], indirect=True)
def test_settle_reset_and_messages_work(shop: Shop) -> None:
    shop.buy("key")
    shop.buy("key")
    with closing(shop.banks["orders"].connect()) as connection, shop.client.transaction() as tx:
        tx.enlist(connection, "orders")
        tx.publish("orders", "alice", {})
    assert shop.books() == (1, 1, 0, 0)
    shop.cluster.settle()
    assert (shop.books(), [each.key for each in shop.cluster.messages]) == ((1, 1, 0, 1), ["alice"])
    shop.cluster.reset()
    shop.buy("key")
    assert (shop.books()[0], shop.cluster.messages) == (2, [])


def test_fail_next_fails_the_commit(shop: Shop) -> None:
    def order(tx: Any, connection: Any) -> None:
        tx.enlist(connection, "orders").execute(checkout.ADD)
        tx.step(pay)

    shop.cluster.fail_next("before-decision")
    with (
        closing(shop.banks["orders"].connect()) as connection,
        pytest.raises(Aborted, match="on purpose"),
        shop.client.transaction() as tx,
    ):
        order(tx, connection)
    shop.cluster.fail_next("after-decision")
    shop.buy("key")
    shop.cluster.settle()
    assert shop.books() == (1, 2, 1, 1)


def test_whatever_needs_a_node_is_refused(shop: Shop) -> None:
    for use in (
        lambda: shop.cluster.addresses,
        lambda: shop.cluster.serve("http://127.0.0.1:1", "stock"),
        shop.cluster.unreachable,
        lambda: shop.client.lock("stock"),
    ):
        with pytest.raises(ConfigError, match=NEEDS_NODE):
            use()


def test_second_database_is_refused(tmp_path: Path) -> None:
    with closing(SqliteBank(tmp_path / "a.db")) as first, closing(SqliteBank(tmp_path / "b.db")) as second:
        with pytest.raises(ConfigError, match="a second database"), testing.cluster({"a": first.url, "b": second.url}):
            pass
        with (
            testing.cluster() as cluster,
            closing(second.connect()) as connection,
            pytest.raises(ConfigError, match="a second database"),
            cluster.client(resources={"a": first.url}).transaction() as tx,
        ):
            tx.enlist(connection, "b")


@pytest.mark.parametrize("url", ["raftcoord://127.0.0.1:1", "wrong"])
def test_other_urls_are_ignored(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_URL", url)
    with testing.cluster() as cluster:
        assert cluster.client().cluster_id()


@pytest.mark.slow("a crash test has many runs")
@pytest.mark.parametrize("shop", nightly("postgresql", "sqlite"), indirect=True)
def test_crash_test_passes_with_the_client_of_production(shop: Shop) -> None:
    with Client.from_env(resources={"orders": shop.banks["orders"].url}) as shop.client:
        events = {event for run in shop.crash(shop.buy) for event in run.split("; ")}
    assert events >= {"death after step pay", "death after commit orders", "worker death after undo pay_back", "retry"}


def test_crash_test_finds_a_mistake(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(provider, "charge", lambda card, cents, key: type(provider).charge(provider, card, cents))
    with pytest.raises(AssertionError, match="ran again with the same key"):
        shop.crash(shop.buy, "death after step pay; retry")


@pytest.mark.parametrize("only", ["death after step pay; settle; retry", *nightly(None)])
@pytest.mark.parametrize("shop", ["postgresql"], indirect=True)
def test_crash_test_async_passes(shop: Shop, only: str | None) -> None:
    async def main() -> list[str]:
        async def buy(key: str) -> None:
            async def work(tx: Any) -> None:
                await add(await tx.enlist(connection, "orders"), 1)
                await tx.step(pay)
                await tx.after_commit(thank)

            async with connected(ASYNC["asyncpg"], shop.banks["orders"]) as connection:
                await client.run(work, key=key, timeout=60)

        async with shop.cluster.async_client() as client:
            return await shop.cluster.crash_test_async(buy, shop.check, setup=shop.reset, only=only)

    assert asyncio.run(main())


@pytest.mark.slow("it runs the tests of a Django project")
def test_django_tests_have_the_limits_of_production(tmp_path: Path) -> None:
    shop = Example(tmp_path, RAFTCOORD={"URL": "none", "DATABASES": ["default"]})
    del shop.environment["RAFTCOORD_URL"]
    shutil.copy(Path(__file__).parents[1] / "django" / "no_nodes_suite.py", shop.path / "test_it.py")
    assert " passed" in shop.run("-m", "pytest", "-q", "--ds", "shop.settings", "--tb=short", "test_it.py")

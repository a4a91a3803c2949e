"""The choice of the home database, and its tables."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from raftcoord import Client, ConfigError, Unavailable
from raftcoord.config import Config
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.databases.session import execute
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.steps.jobs.runner import StepWorker
from tests.databases.connections import sync_drivers
from tests.steps.provider import Provider, charge, confirm
from tests.steps.shop import Shop

SQLITE = pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)


@pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
def test_home_database_is_unchanged_when_resources_are_reordered(shop: Shop) -> None:
    assert shop.client.run(lambda tx: 1, key="k", operation="order") == 1
    reordered = shop.new_client(resources=dict(reversed(shop.resources.items())))
    assert reordered.run(lambda tx: 2, key="k", operation="order") == 1


@SQLITE
def test_second_home_is_created_only_for_another_application(shop: Shop, tmp_path: Path) -> None:
    shop.client.run(lambda tx: 1, key="k", operation="order")
    (tmp_path / "damaged").write_text("not a database")
    unreadable = {**shop.resources, "orders": f"sqlite:///{tmp_path}/damaged"}
    for resources in (shop.resources, unreadable):
        with pytest.raises((ConfigError, Unavailable), match="run: raftcoord resource init stock --home"):
            shop.new_client(home="stock", resources=resources).run(lambda tx: 2, key="k", operation="order")
    another = shop.new_client(home="stock", resources={"stock": shop.resources["stock"]})
    assert another.run(lambda tx: 2, key="k", operation="order") == 2
    with pytest.raises(ConfigError, match=r"orders, stock\. Pass home="):
        shop.new_client().run(lambda tx: 3, key="k", operation="order")


def test_new_home_is_refused_if_only_cluster_yaml_lists_the_old_one(tmp_path: Path) -> None:
    urls = {name: f"sqlite:///{tmp_path / name}" for name in "ab"}
    for name in urls:
        (tmp_path / name).touch()
    resources = tuple(ResourceConfig.from_url(*each) for each in urls.items())
    config = replace(write_local_config(tmp_path, 1), resources=resources)
    with Client.from_config(config, home="a") as client:
        client._settings.home.open()
    changed = Client.from_config(config, resources={"b": urls["b"]}, home="b")
    with changed, pytest.raises(ConfigError, match="are in 'a'"):
        changed._settings.home.open()


@SQLITE
def test_unknown_home_is_refused(shop: Shop) -> None:
    with pytest.raises(ConfigError, match="did you mean 'orders'"):
        shop.new_client(home="order")


@SQLITE
def test_retry_of_first_publish_succeeds_on_sqlite(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """A program without steps or tasks locks the file before it needs raftcoord's tables."""
    monkeypatch.setattr("raftcoord.steps.home.choice.STEPS", ())
    monkeypatch.setattr("raftcoord.steps.home.choice.TASKS", ())

    def run_program() -> None:
        with shop.new_client(resources={"orders": f"{shop.orders.url}?timeout=0.1"}).transaction() as tx:
            shop.spend(tx)
            tx.publish("orders", "alice", 1)

    with pytest.raises(Unavailable, match="try again"):
        run_program()
    run_program()
    assert (shop.spent, shop.orders.sql("SELECT count(*) FROM rc_outbox")) == ((1, 0), [(1,)])


@SQLITE
@pytest.mark.parametrize("is_two_phase", [False, True])
def test_raftcoord_rows_do_not_change_last_insert_rowid(shop: Shop, provider: Provider, is_two_phase: bool) -> None:
    shop.orders.sql("CREATE TABLE orders (id INTEGER PRIMARY KEY)")
    shop.orders.sql("CREATE TABLE lines (order_id)")
    with shop.client.transaction() as tx:
        if is_two_phase:
            shop.spend(tx, "stock")
        orders = shop.spend(tx)
        assert orders.execute("SELECT last_insert_rowid()").fetchone() == (0,)
        orders.execute("INSERT INTO orders VALUES (4711)")
        with suppress(KeyError), tx.savepoint():
            tx.publish("orders", "alice", "rolled back")
            raise KeyError
        tx.after_commit(confirm, tx.step(charge, "visa", 500))
        tx.publish("orders", "alice", "paid")
        orders.execute("INSERT INTO lines VALUES (last_insert_rowid())")
    assert shop.orders.sql("SELECT order_id FROM lines") == [(4711,)]
    assert shop.orders.sql("SELECT * FROM raftcoord_open") == []


def test_missing_resources_error_suggests_fix(config: Config) -> None:
    with Client.from_config(config) as client, pytest.raises(ConfigError, match="pass resources="):
        client.run(lambda tx: 1, key="k", operation="order")
    with pytest.raises(ConfigError, match="pass resources="):
        Client.from_config(config, worker=True)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("driver", ["psycopg"], indirect=True)
def test_forked_child_uses_its_own_connections_and_lock(shop: Shop) -> None:
    def backend() -> int:
        return int(
            shop.store._home.run(lambda session: execute(session, "SELECT pg_backend_pid()", reads=True)).rows[0][0]
        )

    parents, home = backend(), shop.client._settings.home
    assert home is not None
    with home._open_lock:  # as if the parent's worker were connecting
        if (pid := os.fork()) == 0:
            os._exit(int(home._open_lock.locked() or backend() == parents))
    assert (os.waitpid(pid, 0)[1], backend()) == (0, parents)


@SQLITE
def test_task_is_discarded_if_home_cannot_be_opened(shop: Shop, provider: Provider) -> None:
    path = Path(shop.stock.url.partition(":///")[2])
    client = shop.new_client(resources={"stock": f"{shop.stock.url}-later"})
    with client.transaction() as tx:
        with pytest.raises(Unavailable):
            tx.after_commit(confirm, "failed")
        Path(f"{path}-later").touch()
        tx.after_commit(confirm, "kept")
    assert client._settings.home is not None
    assert (StepWorker(client._settings.home).run_pending(), list(provider.mails.values())) == ([], ["kept"])

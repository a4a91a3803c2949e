"""The choice of the home database, and its tables."""

from __future__ import annotations

import pytest

from raftcoord import Client, ConfigError
from raftcoord.config import Config
from tests.databases.connections import sync_drivers
from tests.steps.shop import Shop

SQLITE = pytest.mark.parametrize("driver", ["sqlite3"], indirect=True)


@pytest.mark.parametrize("driver", sync_drivers(), indirect=True)
def test_home_stays_when_the_resources_are_reordered(shop: Shop) -> None:
    assert shop.client.run(lambda tx: 1, key="k") == 1
    reordered = shop.new_client(resources=dict(reversed(shop.resources.items())))
    assert reordered.run(lambda tx: 2, key="k") == 1


@SQLITE
def test_two_homes_need_a_name(shop: Shop) -> None:
    shop.client.run(lambda tx: 1, key="k")
    assert shop.new_client(home="stock").run(lambda tx: 2, key="k") == 2
    with pytest.raises(ConfigError, match=r"orders, stock\. Pass home="):
        shop.new_client().run(lambda tx: 3, key="k")


@SQLITE
def test_unknown_home_is_refused(shop: Shop) -> None:
    with pytest.raises(ConfigError, match="did you mean 'orders'"):
        shop.new_client(home="order")


def test_client_without_resources_names_the_fix(config: Config) -> None:
    with Client.from_config(config) as client, pytest.raises(ConfigError, match="pass resources="):
        client.run(lambda tx: 1, key="k")
    with pytest.raises(ConfigError, match="pass resources="):
        Client.from_config(config, worker=True)

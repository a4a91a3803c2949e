"""A shop for the tests of SQLAlchemy, and a site for those of Django."""

from collections.abc import Iterator

import pytest

from raftcoord import Client
from raftcoord.config import Config
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.conftest import pytest_pyfunc_call
from tests.integrations.shop import Shop
from tests.integrations.site import Site
from tests.integrations.world import HookedClient

__all__ = ["pytest_pyfunc_call"]


@pytest.fixture(scope="session")
def the_shop(
    postgresql: DatabaseServer,
    mariadb: DatabaseServer,
    config: Config,
) -> Iterator[Shop]:
    """The shop's databases, created once and shared by all tests."""
    made = Shop(postgresql, mariadb, config)
    yield made
    made.close()


@pytest.fixture
def shop(the_shop: Shop, client: Client) -> Iterator[Shop]:
    """The shop, with no rows and no prepared branches."""
    yield the_shop
    the_shop.clear(client)


@pytest.fixture
def astray(config: Config) -> Iterator[HookedClient]:
    """A client whose decisions a test can disturb."""
    with HookedClient.from_config(config) as made:
        yield made


@pytest.fixture(scope="session")
def the_site(
    postgresql: DatabaseServer,
    mariadb: DatabaseServer,
    config: Config,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Site]:
    pytest.importorskip("django")
    made = Site(tmp_path_factory.mktemp("django") / "cache.db", postgresql, mariadb, config)
    yield made
    made.close()


@pytest.fixture
def site(the_site: Site) -> Iterator[Site]:
    """The site. After each test, Django's state must be the same as before any transaction."""
    the_site.reset()
    yield the_site
    from django.db import connections

    for wrapper in connections.all():
        assert wrapper.get_autocommit()
        assert not wrapper.in_atomic_block
        assert not wrapper.needs_rollback
        assert (wrapper.savepoint_ids, wrapper.atomic_blocks, wrapper.run_on_commit) == ([], [], [])
        assert not {"close", "commit", "savepoint", "set_autocommit", "_raftcoord_block"} & vars(wrapper).keys()
        assert the_site.account.objects.using(wrapper.alias).count() >= 1
        wrapper.close()

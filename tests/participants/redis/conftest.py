"""An empty Redis and an empty Valkey for each test."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.participants.redis.support import Scripted, Server, running


@pytest.fixture(scope="module", params=["redis-server", "valkey-server"])
def shared_server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running(tmp_path_factory.mktemp("redis"), program=request.param) as server:
        yield server


@pytest.fixture
def server(shared_server: Server) -> Server:
    shared_server.db.flushall()
    return shared_server


@pytest.fixture
def scripted(server: Server) -> Iterator[Scripted]:
    with closing(Scripted("stock", server.url)) as participant:
        yield participant

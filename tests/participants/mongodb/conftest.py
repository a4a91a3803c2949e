"""A replica set of one, with no documents in the database ``shop`` at the start of each test."""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.participants.mongodb.support import Scripted, Server, running


@pytest.fixture(scope="package")
def shared_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Server]:
    with running(tmp_path_factory.mktemp("mongodb")) as server:
        yield server


@pytest.fixture
def server(shared_server: Server) -> Server:
    shared_server.admin.command("killAllSessions", [])
    for name in shared_server.db.list_collection_names():  # faster than a drop, which also deletes files
        shared_server.db[name].delete_many({})
    return shared_server


@pytest.fixture
def scripted(server: Server) -> Iterator[Scripted]:
    with closing(Scripted("stock", server.url)) as participant:
        yield participant

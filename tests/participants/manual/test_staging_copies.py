"""After the deletions of "Copy a database to staging", a Redis or MongoDB store is new to every cluster."""

import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import TxId, Vote, testing
from raftcoord.participants.interface import WrongCluster
from tests.participants.mongodb import support as mongodb
from tests.participants.redis import support as redis
from tests.support.pages import section


def read_deletions(store: str) -> list[str]:
    recipe = section("Copy a database to staging")
    (row,) = re.findall(rf"^\| {store} \|.*", recipe, re.M)
    return re.findall(r"`([^`]+)`", row)


def check_recipe(start: Callable[[], Any], clean: Callable[[], None]) -> None:
    with testing.cluster() as production, closing(start()) as original:
        production.serve(original, "bob")
        assert production.client().submit({"bob": None}, wait="completed")
        identity = original.identity()
    with closing(start()) as original:
        assert original.prepare(TxId.new(), None) == Vote.yes()

    with testing.cluster() as staging:
        client = staging.client()
        with closing(start()) as copy, pytest.raises(WrongCluster, match="Copy a database to staging"):
            copy.join(client.cluster_id())
        clean()
        copy = start()
        assert copy.identity() != identity
        assert not copy.prepared()
        staging.serve(lambda: copy, "bob")
        assert client.submit({"bob": None}, wait="completed")


def test_cleaned_redis_joins_staging(tmp_path: Path) -> None:
    def clean() -> None:
        server.db.delete(*(key for pattern in read_deletions("Redis") for key in server.db.keys(pattern)))

    with redis.running(tmp_path) as server:
        check_recipe(lambda: redis.Scripted("bob", server.url), clean)


@pytest.mark.slow("starts MongoDB")
def test_cleaned_mongodb_joins_staging(tmp_path: Path) -> None:
    def clean() -> None:
        for collection in read_deletions("MongoDB"):
            server.db.drop_collection(collection)

    with mongodb.running(tmp_path) as server:
        check_recipe(lambda: mongodb.Scripted("bob", server.url), clean)

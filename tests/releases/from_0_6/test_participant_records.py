"""A participant's generated values, grants and tables, and branches that pass between releases."""

import logging
import os
from contextlib import closing, suppress
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pydantic
from bson import ObjectId

from raftcoord import Client
from raftcoord.errors import ConfigError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.releases.pairs import Pair


class Secret(str):
    __slots__ = ()


class Order(pydantic.BaseModel, extra="forbid", arbitrary_types_allowed=True):
    site: pydantic.HttpUrl
    id: ObjectId = pydantic.Field(default_factory=ObjectId)
    password: Secret = Secret("swordfish")


class Stock(DatabaseParticipant):
    payload = Order

    def reserve(self, connection: Any, payload: Order) -> dict[str, str]:
        return {name: str(value) for name, value in payload if name != "password"}

    def confirm(self, connection: Any, payload: Order, result: Any = None) -> None:
        self.kept = [name for name, value in payload if str(value) == result.get(name)]

    cancel = confirm


def sell(url: str) -> list[str]:
    with closing(Stock("stock", url)) as stock:
        txid = TxId.new()
        assert stock.prepare(txid, {"site": "https://example.com/"})
        stock.commit(txid)
        return stock.kept


def sell_with_default_grants(url: str) -> list[str]:
    logging.getLogger("raftcoord").addHandler(log := BufferingHandler(100))
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute("ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO PUBLIC")
    return [*sell(url), *("warning" for each in log.buffer if "REVOKE" in each.getMessage())]


def sell_as_second_role(url: str) -> list[str]:
    """The login selects its role as an HTTP gateway does. Return a kept field, and the stored texts."""
    role = f"role_{uuid4().hex}"
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {role}; ALTER DEFAULT PRIVILEGES GRANT ALL ON TABLES TO {role}")
        admin.execute(f"CREATE ROLE {role}_login LOGIN NOINHERIT IN ROLE {role}")
        take_over(url)
        kept = take_over(url.replace("postgres@", f"{role}_login@") + f"?options=-crole%3D{role}")
        ((stored,),) = admin.execute("SELECT payload FROM raftcoord_branches WHERE state = 'prepared'")
    return [kept[0], *(each for each in ("example.com", "swordfish") if each.encode().hex() in stored)]


def test_generated_id_is_kept_and_open_tables_are_reported(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.changed(sell_with_default_grants, postgresql, before=["site"], now=["site", "id", "warning"])


def test_second_role_works_and_secret_is_not_stored(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(sell_as_second_role, postgresql, result=["site", "example.com"])


def take_over(url: str) -> list[str]:
    """Commit the prepared branch, and leave a new one."""
    with closing(Stock("stock", url)) as stock:
        for txid in stock.prepared():
            stock.commit(txid)
        assert stock.prepare(TxId.new(), {"site": "https://example.com/"})
        return getattr(stock, "kept", [])


def test_each_release_finishes_branches_of_the_other(pair: Pair, tmp_path: Path, caplog: Any) -> None:
    url = f"sqlite:///{tmp_path}/stock.db"
    assert pair.run(take_over, url, is_earlier=False) == []
    assert pair.run(take_over, url, is_earlier=True) == ["site"]
    with caplog.at_level(logging.WARNING):
        assert take_over(url) == ["site"]
    assert "ObjectId in the payload Order" in caplog.text


def start_without_create(url: str, has_markers: bool) -> list[Any]:
    role, is_started = f"role_{uuid4().hex}", False
    os.environ["RAFTCOORD_URL"] = "none"
    with psycopg.connect(url, autocommit=True) as admin:
        admin.execute(f"CREATE ROLE {role} LOGIN; GRANT CREATE ON SCHEMA public TO {role}")
        if not has_markers:
            admin.execute("DROP SCHEMA raftcoord CASCADE")
        with (
            suppress(ConfigError),
            Client.from_env(worker=True, resources={"shop": url.replace("postgres@", f"{role}@")}),
        ):
            is_started = True
        return [is_started, admin.execute(f"SELECT FROM pg_tables WHERE tableowner = '{role}'").rowcount]


def test_refused_start_leaves_no_tables(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.changed(start_without_create, postgresql, False, before=[False, 8], now=[False, 0])
    pair.same(start_without_create, postgresql, True, result=[True, 8])

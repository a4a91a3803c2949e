"""A participant's generated values, grants and tables, and stored branches without generated values."""

import logging
import os
import sqlite3
from contextlib import closing, suppress
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import Any
from uuid import uuid4

import psycopg
import pydantic
import pytest
from bson import ObjectId

from raftcoord import Client
from raftcoord.errors import ConfigError
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.support.new_process import NewProcess

BRANCH_WITHOUT_GENERATED_VALUES = """
CREATE TABLE raftcoord_branches (
    participant VARCHAR(32) NOT NULL, txid CHAR(32) NOT NULL, state VARCHAR(9) NOT NULL, at_ms BIGINT NOT NULL,
    payload TEXT NOT NULL, PRIMARY KEY (participant, txid), UNIQUE (participant, state, txid)
);
INSERT INTO raftcoord_branches VALUES ('stock', '01a2e60bd20e72468ad24bc5abbb4d87', 'prepared', 1799155864079,
    '81a473697465b468747470733a2f2f6578616d706c652e636f6d2f:82a473697465b468747470733a2f2f6578616d706c652e636f6d2' ||
    'fa26964b8366233636630393866306332613266336336376262353432:95a8696e7374616e6365d93674657374732e72656c65617365' ||
    '732e66726f6d5f305f362e746573745f7061727469636970616e745f7265636f7264733a4f7264657283a47369746591a8756e73746f' ||
    '726564a2696491a8756e73746f726564a870617373776f726491a8756e73746f7265648091a473697465'
);
CREATE TABLE raftcoord_participants (
    participant VARCHAR(32) NOT NULL PRIMARY KEY, identity CHAR(32) NOT NULL, cluster VARCHAR(16) NOT NULL,
    forgotten VARCHAR(32) NOT NULL
);
INSERT INTO raftcoord_participants VALUES ('stock', '0e6adc5f93b89606d055ddda0a5765e7', '', '');
"""
"""A recorded SQLite database. The snapshot of its prepared ``Order`` marks every field as "unstored"."""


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


def test_generated_id_is_kept_and_open_tables_are_reported(
    in_new_process: NewProcess, postgresql: DatabaseServer
) -> None:
    assert in_new_process(sell_with_default_grants, postgresql) == ["site", "id", "warning"]


def test_second_role_works_and_secret_is_not_stored(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(sell_as_second_role, postgresql) == ["site", "example.com"]


def take_over(url: str) -> list[str]:
    """Commit the prepared branch, and leave a new one."""
    with closing(Stock("stock", url)) as stock:
        for txid in stock.prepared():
            stock.commit(txid)
        assert stock.prepare(TxId.new(), {"site": "https://example.com/"})
        return getattr(stock, "kept", [])


@pytest.mark.part("rest")
def test_branch_without_generated_values_commits(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "stock.db")) as db:
        db.executescript(BRANCH_WITHOUT_GENERATED_VALUES)
    assert take_over(f"sqlite:///{tmp_path}/stock.db") == ["site"]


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


def test_refused_start_leaves_no_tables(in_new_process: NewProcess, postgresql: DatabaseServer) -> None:
    assert in_new_process(start_without_create, postgresql, False) == [False, 0]
    assert in_new_process(start_without_create, postgresql, True) == [True, 8]

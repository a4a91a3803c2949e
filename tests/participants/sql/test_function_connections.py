"""Participants work with mysql-connector's C extension, and report a function that has committed."""

import logging
import sqlite3
from contextlib import closing
from importlib import import_module
from logging.handlers import BufferingHandler
from typing import Any
from urllib.parse import urlsplit

import pytest

import raftcoord
from raftcoord._internal.env import wall_ms
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.interface import Commit, Prepare
from raftcoord.tools.database_servers import DatabaseServer
from raftcoord.types import TxId
from tests.judges.participants.generated.actions import run
from tests.support.new_process import NewProcess

SELL = "INSERT INTO sales VALUES (1)"


class Shop(DatabaseParticipant):
    schema = ("CREATE TABLE IF NOT EXISTS sales (item INT)",)

    def reserve(self, connection: Any, payload: Any) -> None: ...

    def confirm(self, connection: Any, payload: Any) -> None:
        run(connection, SELL)

    def cancel(self, connection: Any, payload: Any) -> None: ...


def send_order(shop: Shop) -> None:
    txid = TxId.new()
    shop.run([Prepare(txid, None, wall_ms() + 60_000)])
    shop.run([Commit(txid)])


def sell_through_connector(url: str, use_pure: bool) -> int:
    """Return the number of sales that one order stores."""
    parts = urlsplit(url)

    def connect() -> Any:
        return import_module("mysql.connector").connect(
            host=parts.hostname, port=parts.port, user=parts.username, database=parts.path[1:], use_pure=use_pure
        )

    raftcoord.connect_with(url, connect)
    with closing(Shop("shop", url)) as shop, closing(connect()) as observer:
        send_order(shop)
        return len(run(observer, "SELECT * FROM sales"))


def test_participant_works_with_the_c_extension(in_new_process: NewProcess, mariadb: DatabaseServer) -> None:
    assert in_new_process(sell_through_connector, mariadb, True) == 1
    if not import_module("mysql.connector").HAVE_CEXT:
        pytest.skip("NOT TESTED: the C extension of mysql-connector, which cannot be loaded")
    assert in_new_process(sell_through_connector, mariadb, False) == 1


def meet_lock_in_confirm() -> dict[str, int]:
    """The first ``confirm`` writes, and then fails on a second connection."""
    log = BufferingHandler(100)
    log.setLevel(logging.ERROR)
    logging.getLogger("raftcoord").addHandler(log)
    calls = []

    class Blocked(Shop):
        def confirm(self, connection: Any, payload: Any) -> None:
            calls.append(payload)
            run(connection, SELL)
            if len(calls) == 1:
                run(other, SELL)

    with (
        closing(Blocked("shop", "sqlite:///shop.db")) as shop,
        closing(sqlite3.connect("shop.db", timeout=0, isolation_level=None)) as other,
    ):
        send_order(shop)
        return {"calls": len(calls), "sales": len(run(other, "SELECT * FROM sales")), "errors": len(log.buffer)}


def test_lock_error_of_a_second_connection_is_retried(in_new_process: NewProcess) -> None:
    assert in_new_process(meet_lock_in_confirm) == {"calls": 2, "sales": 1, "errors": 0}

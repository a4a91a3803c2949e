"""Servers end silent sessions, and those limits end nothing that succeeds on 0.7.0."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

import psycopg
import pytest

import raftcoord
from raftcoord import TxId, limits
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.tools.database_servers import DatabaseServer
from tests.databases.banks import PostgreSqlBank
from tests.databases.pooler import SESSIONS, Pooler
from tests.support.until import until

if TYPE_CHECKING:
    from tests.releases.pairs import Pair

pytestmark = pytest.mark.nightly

SPEND = "UPDATE accounts SET amount = amount - 1"
NAMES = ("tcp_user_timeout", "tcp_keepalives_idle", "tcp_keepalives_interval", "idle_in_transaction_session_timeout")
SETTINGS = "SELECT " + ", ".join(f"current_setting('{name}')" for name in NAMES)
PAUSE_S = 2.5
short_limits = patch.multiple(limits, create=True, SESSION_SILENT_MS=1000, SESSION_IDLE_MS=1000)


class Scripted(DatabaseParticipant):
    work: Callable[[Any], object]

    def reserve(self, connection: Any, payload: Any) -> None:
        pass

    def confirm(self, connection: Any, payload: Any) -> None:
        self.work(connection)

    def cancel(self, connection: Any, payload: Any) -> None:
        pass


def confirm_with(url: str, work: Callable[[Any], Any], timeout: float = 60) -> list[Any]:
    """Return the result of each call of ``work`` as a participant's ``confirm``."""
    results = []
    with closing(Scripted("stock", url)) as stock, patch.object(Scripted, "outcome_timeout", timeout):
        stock.work = lambda connection: results.append(work(connection))
        stock.prepare(txid := TxId.new(), None)
        stock.commit(txid)
    return results


def query(connection: Any, sql: str) -> list[Any]:
    cursor = connection.cursor()
    cursor.execute(sql)
    return list(cursor.fetchall()[0])


def sleep(connection: Any) -> int:
    time.sleep(PAUSE_S)
    return int(query(connection, "SELECT 1")[0])


def pause_stream(connection: Any) -> int:
    rows = connection.cursor().stream("SELECT repeat('x', 100000) FROM generate_series(1, 500)")
    next(rows)
    time.sleep(PAUSE_S)
    return 1 + sum(1 for _ in rows)


@short_limits
def slow_confirm(url: str, work: str, timeout: float) -> list[Any]:
    return confirm_with(url, globals()[work], timeout)


def new_client(url: str) -> raftcoord.Client:
    os.environ.update(RAFTCOORD_URL="none", RAFTCOORD_RESOURCES=f"bank={url}")
    return raftcoord.Client.from_env()


@short_limits
def slow_transaction(url: str, options: dict[str, Any]) -> list[int]:
    with new_client(url) as client, psycopg.connect(url) as connection:
        return client.run(lambda tx: [pause_stream(tx.enlist(connection, "bank")), sleep(connection)], **options)


def batch_keeps_settings(url: str) -> bool:
    with new_client(url) as client, psycopg.connect(url, autocommit=True) as connection:
        return query(connection, SETTINGS) == client.run(lambda tx: query(tx.enlist(connection, "bank"), SETTINGS))


def read_in_confirm(url: str, options: str, sql: str) -> list[Any]:
    return confirm_with(url + options, lambda connection: query(connection, sql))


def leaves_settings(url: str) -> bool:
    with new_client(url) as client, psycopg.connect(url, autocommit=True, prepare_threshold=None) as connection:
        before = query(connection, SETTINGS)
        confirm_with(url, lambda _: None)
        client.run(lambda tx: tx.enlist(connection, "bank").execute(SPEND).rowcount, key=str(TxId.new()))
        return all(query(connection, SETTINGS) == before for _ in range(SESSIONS))


def connect_without_access_to_settings(url: str) -> str:
    with psycopg.connect(url, autocommit=True) as owner:
        owner.execute("REVOKE SELECT ON pg_settings FROM PUBLIC")
        try:
            with closing(drivers.connect(f"{url}?options=-crole%3Dpg_signal_backend")) as session:
                return str(execute(session, SETTINGS, reads=True).rows[0][0])
        finally:
            owner.execute("GRANT SELECT ON pg_settings TO PUBLIC")


def test_participant_has_server_limits(pair: Pair, postgresql: DatabaseServer, mariadb: DatabaseServer) -> None:
    pair.changed(read_in_confirm, postgresql, "", "SHOW tcp_user_timeout", before=[["0"]], now=[["62000"]])
    pair.changed(read_in_confirm, mariadb, "", "SELECT @@wait_timeout", before=[[28800]], now=[[62]])


@pytest.mark.parametrize("server", ["postgresql", "mariadb", "mysql"])
def test_slow_function_succeeds(pair: Pair, request: pytest.FixtureRequest, server: str) -> None:
    pair.same(slow_confirm, request.getfixturevalue(server), "sleep", float("inf"), result=[1])


def test_paused_stream_succeeds(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(slow_confirm, postgresql, "pause_stream", 60, result=[500])
    pair.same(slow_transaction, postgresql, {"key": "k", "timeout": 60}, result=[500, 1])


def test_long_batch_has_no_limit(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(slow_transaction, postgresql, {}, result=[500, 1])
    pair.same(batch_keeps_settings, postgresql, result=True)


def test_own_settings_win(pair: Pair, postgresql: DatabaseServer, mariadb: DatabaseServer) -> None:
    own = ["9000", "600", "77", "8s"]
    options = "?options=" + "%20".join(f"-c{name}%3D{value}" for name, value in zip(NAMES, own, strict=True))
    pair.same(read_in_confirm, postgresql, options, SETTINGS, result=[own])
    options = "?init_command=SET%20wait_timeout%3D600"
    pair.same(read_in_confirm, mariadb, options, "SELECT @@wait_timeout", result=[[600]])


def test_no_setting_stays_on_a_connection_or_in_a_pooler(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(leaves_settings, postgresql, result=True)
    with closing(PostgreSqlBank(postgresql)) as bank, closing(Pooler(postgresql)) as pooler:
        until(pooler.is_ready, "PgBouncer accepts connections")
        pair.same(leaves_settings, pooler.url(bank.database), result=True)


def test_server_can_refuse_the_settings(pair: Pair, postgresql: DatabaseServer) -> None:
    pair.same(connect_without_access_to_settings, postgresql, result="0")

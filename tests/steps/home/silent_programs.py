"""Programs that the servers' limits on silent sessions must not harm."""

import os
import time
from collections.abc import Callable
from contextlib import closing
from typing import Any
from unittest.mock import patch

import psycopg

import raftcoord
from raftcoord import TxId, limits
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant
from tests.databases.pooler import SESSIONS

SPEND = "UPDATE accounts SET amount = amount - 1"
NAMES = ("tcp_user_timeout", "tcp_keepalives_idle", "tcp_keepalives_interval", "idle_in_transaction_session_timeout")
SETTINGS = "SELECT " + ", ".join(f"current_setting('{name}')" for name in NAMES)
PAUSE_S = 2.5
short_limits = patch.multiple(limits, SESSION_SILENT_MS=1000, SESSION_IDLE_MS=1000)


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
        client.run(
            lambda tx: tx.enlist(connection, "bank").execute(SPEND).rowcount, key=str(TxId.new()), operation="order"
        )
        return all(query(connection, SETTINGS) == before for _ in range(SESSIONS))


def connect_without_access_to_settings(url: str) -> str:
    with psycopg.connect(url, autocommit=True) as owner:
        owner.execute("REVOKE SELECT ON pg_settings FROM PUBLIC")
        try:
            with closing(drivers.connect(f"{url}?options=-crole%3Dpg_signal_backend")) as session:
                return str(execute(session, SETTINGS, reads=True).rows[0][0])
        finally:
            owner.execute("GRANT SELECT ON pg_settings TO PUBLIC")

"""In PostgreSQL all programs use the same fences and the same outbox, whatever their search_path is."""

import contextlib
import json
import re
import threading
from collections.abc import Iterator
from typing import Any, NamedTuple

import psycopg
import pytest

from raftcoord import Client, LockLost
from raftcoord.databases import drivers
from raftcoord.databases.fences import ensure_table
from raftcoord.outbox import OutboxMessage, OutboxRelay, put
from raftcoord.outbox.messages import ensure_tables
from tests.databases.banks import PostgreSqlBank

FENCES_OF_2EAD508 = (
    "CREATE TABLE IF NOT EXISTS {0}rc_fences (name VARCHAR(200) NOT NULL PRIMARY KEY, token BIGINT NOT NULL, "
    "uses BIGINT NOT NULL)",
    "INSERT INTO {0}rc_fences VALUES ('alice', 7, 1)",
)
OUTBOX_OF_2EAD508 = (
    "CREATE TABLE IF NOT EXISTS rc_outbox (number BIGSERIAL PRIMARY KEY, id CHAR(32) NOT NULL, topic VARCHAR(32) NOT "
    "NULL, message_key VARCHAR(200) NOT NULL, body TEXT NOT NULL, at_ms BIGINT NOT NULL, UNIQUE (topic, number))",
    "CREATE TABLE IF NOT EXISTS rc_outbox_keys (topic VARCHAR(32) NOT NULL, message_key VARCHAR(200) NOT NULL, "
    "at_ms BIGINT NOT NULL, PRIMARY KEY (topic, message_key))",
    "INSERT INTO rc_outbox_keys (topic, message_key, at_ms) VALUES ('orders', E'alice', 1798000000000) "
    "ON CONFLICT (topic, message_key) DO UPDATE SET at_ms = EXCLUDED.at_ms",
    "INSERT INTO rc_outbox (id, topic, message_key, body, at_ms) "
    "VALUES ('01a2976ea28270cab68c0ac4a4e6b78d', 'orders', E'alice', E'\\U00000022first\\U00000022', 1798000000000)",
)


class StaleLock(NamedTuple):
    """A lock whose holder was suspended, and so still considers it valid."""

    names: tuple[str, ...]
    token: int


@pytest.fixture
def bank(pg: PostgreSqlBank) -> PostgreSqlBank:
    for schema in ("north", "south"):
        pg.sql(f"CREATE SCHEMA {schema}")
    return pg


@contextlib.contextmanager
def connect_with_search_path(bank: PostgreSqlBank, search_path: str) -> Iterator[psycopg.Connection[Any]]:
    with contextlib.closing(psycopg.connect(bank.url, options=f"-csearch_path={search_path}")) as connection:
        yield connection


def work(client: Client, connection: psycopg.Connection[Any], token: int) -> None:
    with client.transaction() as tx:
        tx.enlist(connection, "bank").execute("UPDATE public.accounts SET amount = amount + 1")
        tx.fence("bank", StaleLock(("alice",), token))


def tables(bank: PostgreSqlBank, name: str) -> list[Any]:
    return [schema for (schema,) in bank.sql(f"SELECT schemaname FROM pg_tables WHERE tablename = '{name}' ORDER BY 1")]


@pytest.mark.parametrize("made", [(), ("public",), ("south",), ("north", "south")], ids=str)
def test_stale_holder_cannot_use_fence_in_other_schema(
    client: Client, bank: PostgreSqlBank, made: tuple[str, ...]
) -> None:
    """``made`` is the schema in which an earlier release created the table."""
    for schema in made:
        for sql in FENCES_OF_2EAD508:
            bank.sql(sql.format(f"{schema}."))
    ensure_table(bank.other)
    assert tables(bank, "rc_fences") == [*(made or ["raftcoord"])]
    with connect_with_search_path(bank, "north") as holder, connect_with_search_path(bank, "south") as late:
        work(client, holder, 9)
        with pytest.raises(LockLost, match=r"token 9; this transaction has token 8"):
            work(client, late, 8)
        work(client, late, 10)
    assert bank.balance() == 102


class CollectingAdapter:
    """An adapter that accepts everything."""

    def __init__(self, enough: int) -> None:
        self.bodies: list[Any] = []
        self.enough = enough
        self.stop = threading.Event()

    def send(self, message: OutboxMessage) -> None:
        self.bodies.append(json.loads(message.body))
        if len(self.bodies) == self.enough:
            self.stop.set()

    def close(self) -> None:
        pass


def relay_messages(bank: PostgreSqlBank, enough: int) -> list[Any]:
    """Return the first ``enough`` messages that a relay sends."""
    adapter = CollectingAdapter(enough)
    OutboxRelay(bank.url, "orders", adapter).run(adapter.stop)
    return adapter.bodies


def test_outbox_ignores_search_path(bank: PostgreSqlBank) -> None:
    ensure_tables(bank.other)
    for schema in ("north", "south"):
        with connect_with_search_path(bank, schema) as connection:
            put(connection, "orders", "alice", schema)
            connection.commit()
    assert tables(bank, "rc_outbox") == ["raftcoord"]
    assert relay_messages(bank, 2) == ["north", "south"]


def test_legacy_outbox_table_stays_in_use(bank: PostgreSqlBank) -> None:
    for sql in OUTBOX_OF_2EAD508:
        bank.sql(sql)
    ensure_tables(bank.other)
    with connect_with_search_path(bank, "north") as connection:
        put(connection, "orders", "alice", "second")
        connection.commit()
    assert tables(bank, "rc_outbox") == ["public"]
    assert relay_messages(bank, 2) == ["first", "second"]


def test_messages_in_another_outbox_are_reported(bank: PostgreSqlBank, caplog: pytest.LogCaptureFixture) -> None:
    """An earlier release has created two, and its relay read only one of them."""
    for schema in ("public", "south"):
        with connect_with_search_path(bank, schema) as connection:
            for sql in OUTBOX_OF_2EAD508:
                connection.execute(sql)
            connection.commit()
    with connect_with_search_path(bank, "south") as connection:
        connection.execute("UPDATE south.rc_outbox SET body = '\"second\"'")
        connection.commit()
    assert relay_messages(bank, 1) == ["first"]
    assert "sends the messages in public.rc_outbox, but not those in south.rc_outbox" in caplog.text
    (sql,) = {record.getMessage().partition("run this SQL: ")[2] for record in caplog.records} - {""}
    bank.sql(sql)
    assert relay_messages(bank, 1) == ["second"]
    assert tables(bank, "rc_outbox") == ["public"]


def test_writer_of_a_merged_outbox_can_still_publish(bank: PostgreSqlBank, caplog: pytest.LogCaptureFixture) -> None:
    user = f"south_{bank.database}"
    bank.sql(f"CREATE ROLE {user} LOGIN; GRANT ALL ON SCHEMA south TO {user}")
    bank.sql("; ".join(OUTBOX_OF_2EAD508))
    with psycopg.connect(bank.url, user=user, options="-csearch_path=south") as connection:
        connection.execute("; ".join(OUTBOX_OF_2EAD508[:2]))
        put(connection, "orders", "alice", "second")
        connection.commit()
        assert relay_messages(bank, 1) == ["first"]
        advice, sql = next(each for each in caplog.messages if "run this SQL: " in each).split("run this SQL: ")
        for rights in re.findall("give their writers (.*) and DELETE", advice):
            bank.sql(f"GRANT {rights}, DELETE ON rc_outbox, rc_outbox_keys TO {user}")
            bank.sql(f"GRANT USAGE ON SEQUENCE rc_outbox_number_seq TO {user}")
        bank.sql(sql)
        put(connection, "orders", "alice", "third")
    assert relay_messages(bank, 2) == ["second", "third"]


def test_tables_in_fallback_schema_are_found(bank: PostgreSqlBank) -> None:
    user = f"clerk_{bank.database}"
    for sql in (f"CREATE ROLE {user} LOGIN", f"CREATE SCHEMA {user} AUTHORIZATION {user}"):
        bank.sql(sql)
    with contextlib.closing(drivers.connect(bank.url.replace("postgres@", f"{user}@"))) as session:
        ensure_table(session)
        ensure_tables(session)
    assert (tables(bank, "rc_fences"), tables(bank, "rc_outbox")) == ([user], [user])
    with connect_with_search_path(bank, "north") as connection:
        put(connection, "orders", "alice", 1)
        connection.commit()
    assert relay_messages(bank, 1) == [1]


def test_publishing_needs_only_table_privileges(bank: PostgreSqlBank) -> None:
    """A BIGSERIAL column would also need a right on its sequence."""
    ensure_tables(bank.other)
    user = f"clerk_{bank.database}"
    bank.sql(f"CREATE ROLE {user} LOGIN")
    bank.sql(f"GRANT SELECT, INSERT, UPDATE ON raftcoord.rc_outbox, raftcoord.rc_outbox_keys TO {user}")
    with contextlib.closing(psycopg.connect(bank.url.replace("postgres@", f"{user}@"))) as connection:
        put(connection, "orders", "alice", 1)
        connection.commit()
    assert relay_messages(bank, 1) == [1]

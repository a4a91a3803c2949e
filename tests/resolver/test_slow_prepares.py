"""The resolver leaves a slow transaction alone while its application is alive, and finishes it after a crash."""

import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

import raftcoord
from raftcoord import AbortCause, Aborted, State
from raftcoord.testing.one_node import OneNodeCluster
from tests.databases.banks import MariaDbBank, PostgreSqlBank, SqliteBank
from tests.support.standby import primary_and_standby
from tests.support.until import until

SLOW_CHECK = """
    CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(2.2); RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON accounts DEFERRABLE INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION slow()
"""

STALLING_PROGRAM = """
import sqlite3, sys, time, psycopg, raftcoord
from raftcoord.telemetry.events import Deciding

client = raftcoord.Client.from_config(sys.argv[1])
client.events.attach(lambda event: isinstance(event, Deciding) and time.sleep(100), holds=True)
with client.transaction(timeout=120) as tx:
    print(tx.txid, flush=True)
    tx.enlist(psycopg.connect(sys.argv[2]), "ledger").execute("UPDATE accounts SET amount = 0")
"""


@pytest.fixture
def cluster(pg: PostgreSqlBank, other: SqliteBank) -> Iterator[OneNodeCluster]:
    with raftcoord.testing.cluster({"ledger": pg.url, "other": other.url}) as made:
        yield made


@pytest.mark.slow("the prepare takes longer than the resolver waits")
def test_transaction_with_slow_deferred_constraint_commits(
    cluster: OneNodeCluster, pg: PostgreSqlBank, other: SqliteBank
) -> None:
    with psycopg.connect(pg.url, autocommit=True) as connection:
        connection.execute(SLOW_CHECK)
    with cluster.client().transaction(timeout=120) as tx:
        pg.add(tx.enlist(pg.connect(), "ledger"), 1)
        other.add(tx.enlist(other.connect(), "other"), -1)
    assert (pg.balance(), other.balance()) == (101, 99)


def test_failed_prepare_chains_driver_error(cluster: OneNodeCluster, pg: PostgreSqlBank, other: SqliteBank) -> None:
    pg.sql("CREATE TABLE seats (number INTEGER UNIQUE DEFERRABLE INITIALLY DEFERRED)")

    def book(tx: raftcoord.Transaction) -> None:
        attempts.append(tx)
        tx.enlist(pg.connect(), "ledger").execute("INSERT INTO seats VALUES (1), (1)")
        other.add(tx.enlist(other.connect(), "other"), -1)

    attempts: list[raftcoord.Transaction] = []
    with pytest.raises(Aborted) as raised:
        cluster.client().run(book)
    assert (len(attempts), raised.value.cause) == (1, AbortCause.REFUSED)
    assert isinstance(raised.value.__cause__, psycopg.errors.UniqueViolation)


@pytest.mark.slow("the resolver waits until the last heartbeat has expired")
def test_resolver_aborts_when_heartbeats_stop(cluster: OneNodeCluster, pg: PostgreSqlBank) -> None:
    client, command = cluster.client(), [sys.executable, "-c", STALLING_PROGRAM, str(cluster.config.path), pg.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as program:
        try:
            txid = program.stdout.readline().strip()
            until(lambda: client.status(txid).reason, "the node has a heartbeat", 20)
        finally:
            program.kill()
    until(lambda: not pg.prepared(), "the resolver has rolled the branch back", 20)
    assert client.status(txid).state is State.ABORTED


@pytest.mark.nightly
def test_stalled_standby_aborts_nothing(other: SqliteBank) -> None:
    def start_standby_later() -> None:
        until(pair.waiting, "the prepare to wait for the standby")
        time.sleep(3)  # the resolver sweeps in this time
        pair.standby.start()

    # A server ends with the thread that has started it, so that thread must outlast the transaction.
    with primary_and_standby() as pair, ThreadPoolExecutor(1) as thread:
        url = pair.primary.url()
        with raftcoord.testing.cluster({"ledger": url, "other": other.url}) as cluster, psycopg.connect(url) as own:
            with cluster.client().transaction(timeout=120) as tx:
                tx.enlist(own, "ledger").execute("CREATE TABLE orders (item TEXT)")
                other.add(tx.enlist(other.connect(), "other"), -1)
                pair.standby.kill()
                back = thread.submit(start_standby_later)
            back.result()
    assert other.balance() == 99


@pytest.mark.nightly
def test_large_branches_commit_in_all_three_databases(pg: PostgreSqlBank, my: MariaDbBank, other: SqliteBank) -> None:
    pg.sql("CREATE TABLE items (id INTEGER PRIMARY KEY, parent INTEGER REFERENCES items DEFERRABLE INITIALLY DEFERRED)")
    for bank in (my, other):
        bank.sql("CREATE TABLE items (id INTEGER PRIMARY KEY)")
    with raftcoord.testing.cluster({"ledger": pg.url, "orders": my.url, "other": other.url}) as cluster:
        with cluster.client().transaction(timeout=300) as tx:
            tx.enlist(pg.connect(), "ledger").execute("INSERT INTO items SELECT n, n FROM generate_series(1, 800000) n")
            with closing(tx.enlist(my.connect(), "orders").cursor()) as cursor:
                cursor.execute("INSERT INTO items SELECT seq FROM seq_1_to_800000")
            tx.enlist(other.connect(), "other").executemany("INSERT INTO items VALUES (?)", zip(range(100_000)))
        assert tx.outcome
    assert [bank.sql("SELECT count(*) FROM items") for bank in (pg, my, other)] == [
        [(800_000,)],
        [(800_000,)],
        [(100_000,)],
    ]

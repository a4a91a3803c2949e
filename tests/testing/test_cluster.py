"""raftcoord.testing.cluster(): a real cluster in this process, whose decisions can be made to fail."""

import asyncio
import gc
import socket
import sqlite3
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raftcoord
from raftcoord import (
    COMMIT,
    AbortCause,
    Aborted,
    AsyncClient,
    Client,
    ConfigError,
    Halt,
    InDoubt,
    LocalProtocolError,
    State,
    StorageError,
    TxId,
    Unavailable,
    testing,
)
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.testing.one_node import OneNodeCluster

NAMES = ("ledger", "orders")
PAY = {"bank": [{"op": "add", "key": "alice", "amount": -10, "min": 0}]}
DEPOSIT = {"bank": [{"op": "add", "key": "alice", "amount": 1}]}


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Two databases with one account each."""
    made = {name: tmp_path_factory.mktemp("databases") / name for name in NAMES}
    for file in made.values():
        with closing(sqlite3.connect(file)) as database:
            database.executescript("CREATE TABLE accounts (amount); INSERT INTO accounts VALUES (100);")
    return made


@pytest.fixture(scope="module")
def shared(files: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[OneNodeCluster]:
    """A cluster with a participant ``bank``, in which alice has 100."""
    bank = SqliteParticipant(tmp_path_factory.mktemp("bank") / "bank.db")
    bank.open_accounts_once({"alice": 100})
    with testing.cluster({name: f"sqlite:///{file}" for name, file in files.items()}) as cluster:
        cluster.serve(bank, "bank")
        yield cluster
    bank.close()


@pytest.fixture
def cluster(shared: OneNodeCluster) -> Iterator[OneNodeCluster]:
    yield shared
    shared.heal()


@pytest.fixture
def client(cluster: OneNodeCluster) -> Iterator[Client]:
    with cluster.client() as made:
        yield made


def balances(files: dict[str, Path]) -> list[int]:
    found = []
    for file in files.values():
        with closing(sqlite3.connect(file)) as database:
            found += [amount for (amount,) in database.execute("SELECT amount FROM accounts")]
    return found


def test_cluster_serves_and_leaves_nothing_behind() -> None:
    threads = threading.active_count()
    with testing.cluster() as cluster:
        assert cluster.config.path is not None
        with Client.from_config(cluster.config.path) as client:
            assert client.decide(TxId.new(), COMMIT, ["bank"]).committed
        left_open = cluster.client()
        assert left_open.cluster_id()
        (address,) = cluster.addresses
    assert not cluster.config.path.parent.exists()
    assert threading.active_count() == threads
    host, _, port = address.partition(":")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)))


def test_two_clusters_are_independent() -> None:
    with testing.cluster() as one, testing.cluster() as other:
        assert one.client().cluster_id() != other.client().cluster_id()


LEFT_OPEN = """
from contextlib import contextmanager
from raftcoord import Client, testing

@contextmanager
def client_of(addresses):
    with Client.from_addresses(addresses) as client:
        yield client

made = testing.cluster()
cluster = made.__enter__()
client = client_of(cluster.addresses)
print(len(client.__enter__().admin.nodes()), cluster.config.path)
"""


@pytest.mark.nightly
def test_unclosed_cluster_does_not_block_exit(tmp_path: Path) -> None:
    """An interrupted test run leaves the thread running."""
    done = subprocess.run([sys.executable, "-c", LEFT_OPEN], capture_output=True, text=True, timeout=120, check=True)
    count, _, config = done.stdout.strip().partition(" ")
    assert count == "1"
    assert not Path(config).parent.exists()


FORKED = """
import os, sys
from raftcoord import LocalProtocolError, TxId, testing

with testing.cluster() as cluster, cluster.client() as client:
    if not os.fork():
        with cluster.client() as own:
            print(own.resolve(TxId.new()).state, flush=True)
        try:
            cluster.fail_next("after-decision")
        except LocalProtocolError as error:
            print(error, flush=True)
        sys.exit()
    os.wait()
    print(client.resolve(TxId.new()).state, cluster.config.path.exists())
print(cluster.config.path.parent.exists())
"""


def test_forked_child_uses_cluster_without_closing_it() -> None:
    """A test of a server that forks its workers."""
    done = subprocess.run([sys.executable, "-c", FORKED], capture_output=True, text=True, timeout=120, check=True)
    of_child, refused, of_parent, left = done.stdout.splitlines()
    assert of_child == "ABORTED"
    assert "runs in the parent process" in refused
    assert of_parent == "ABORTED True"
    assert left == "False"


def test_closed_cluster_raises() -> None:
    with testing.cluster() as cluster:
        pass
    serve, away = partial(cluster.serve, None, "bank"), cluster.unreachable().__enter__  # type: ignore[arg-type]
    for use in (cluster.client, cluster.async_client, cluster.settle, cluster.__enter__, serve, away):
        with pytest.raises(LocalProtocolError, match="closed; create a new one"):
            use()


def test_serve_replaces_participant_with_fresh_state(tmp_path: Path) -> None:
    with testing.cluster() as cluster, cluster.client() as client:
        for amount in (10, 20):
            with closing(SqliteParticipant(tmp_path / f"{amount}.db")) as bank:
                bank.open_accounts_once({"alice": amount})
                cluster.serve(bank, "bank")
                assert client.submit({"bank": [{"op": "expect", "key": "alice", "amount": amount}]})
                with pytest.raises(LocalProtocolError, match="is a class"):
                    cluster.serve(SqliteParticipant, "bank")  # type: ignore[arg-type]
                assert client.submit({"bank": [{"op": "expect", "key": "alice", "amount": amount}]}), "it still serves"


def test_serve_aborts_the_undecided_call_of_the_replaced_participant(tmp_path: Path) -> None:
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: SqliteParticipant(tmp_path / "first.db"), "bank")

        def call_and_replace() -> None:
            with client.transaction() as tx:
                tx.call("bank", [{"op": "set", "key": "alice", "amount": 5}])
                cluster.serve(lambda: SqliteParticipant(tmp_path / "second.db"), "bank")

        with pytest.raises(raftcoord.Aborted):
            call_and_replace()
        assert client.submit({"bank": [{"op": "set", "key": "bob", "amount": 5}]})


def test_call_commits_after_its_participant_is_served_again_with_the_same_store(tmp_path: Path) -> None:
    confirmed = []

    class Seats(DatabaseParticipant):
        def reserve(self, db: Any, seat: Any) -> None:
            pass

        def confirm(self, db: Any, seat: Any) -> None:
            confirmed.append(seat)

        def cancel(self, db: Any, seat: Any) -> None:
            pass

    url = f"sqlite:///{tmp_path}/seats.db"
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: Seats("seats", url), "seats")
        with client.transaction() as tx:
            tx.call("seats", "A1")
            cluster.serve(lambda: Seats("seats", url), "seats")
        cluster.settle()
    assert confirmed == ["A1"]


def test_requests_raise_unavailable_while_cluster_is_unreachable(
    cluster: OneNodeCluster, client: Client, files: dict[str, Path]
) -> None:
    assert client.submit(PAY).committed
    before = balances(files)
    with cluster.unreachable():
        with pytest.raises(Unavailable):
            client.submit(PAY, timeout=0.2)
        with pytest.raises(Unavailable):
            client.run(Transfer(files), timeout=0.2, attempts=1)
        with pytest.raises(Unavailable), cluster.client() as other:
            other.submit(PAY, timeout=0.2)
    assert balances(files) == before
    assert client.submit(PAY).committed


def test_fail_before_decision_refuses_one_submit(cluster: OneNodeCluster, client: Client) -> None:
    cluster.fail_next("before-decision")
    txid = TxId.new()
    with pytest.raises(Unavailable, match="on purpose"):
        client.submit(PAY, txid=txid, timeout=1.0)
    assert client.status(txid).state is State.UNDECIDED
    assert client.submit(PAY).committed


def test_refused_submit_can_be_repeated_with_its_key(cluster: OneNodeCluster, client: Client) -> None:
    cluster.fail_next("before-decision")
    with pytest.raises(Unavailable, match="on purpose"):
        client.submit(DEPOSIT, key="refused once")
    assert client.submit(DEPOSIT, key="refused once").committed


def test_reset_discards_the_keys_of_submits(cluster: OneNodeCluster, client: Client) -> None:
    now_ms = time.time_ns() // 1_000_000
    client.submit(DEPOSIT, key="with a time", created_ms=now_ms - 1)
    first = client.submit(DEPOSIT, key="without a time")
    cluster.reset()
    assert client.submit(DEPOSIT, key="with a time", created_ms=now_ms).committed
    second = client.submit(DEPOSIT, key="without a time")
    assert second.txid != first.txid
    assert client.submit(DEPOSIT, key="without a time").txid == second.txid


def test_fail_after_decision_raises_in_doubt(cluster: OneNodeCluster, client: Client) -> None:
    cluster.fail_next("after-decision")
    with pytest.raises(InDoubt) as raised:
        client.submit(PAY)
    assert client.resolve(raised.value.txid).state is State.COMMITTED


def test_asynchronous_client_gets_same_errors(cluster: OneNodeCluster) -> None:
    async def scene() -> None:
        async with cluster.async_client() as client:
            assert isinstance(client, AsyncClient)
            cluster.fail_next("after-decision")
            with pytest.raises(InDoubt):
                await client.submit(PAY)
            assert (await client.submit(PAY)).committed

    asyncio.run(scene())


def test_refused_decision_aborts_every_database(
    cluster: OneNodeCluster, client: Client, files: dict[str, Path]
) -> None:
    before = balances(files)
    cluster.fail_next("before-decision")
    with pytest.raises(Aborted) as raised:
        client.run(Transfer(files), timeout=1.0, attempts=1)
    assert raised.value.cause is AbortCause.UNAVAILABLE
    assert balances(files) == before


class Transfer:
    """A transfer from one database to the other. ``attempts``: how often it was tried."""

    def __init__(self, files: dict[str, Path]) -> None:
        self._files = files
        self.attempts = 0

    def __call__(self, tx: Any) -> str:
        self.attempts += 1
        for name, amount in zip(NAMES, (-10, 10), strict=True):
            connection = tx.borrow(closing(sqlite3.connect(self._files[name])), name)
            connection.execute("UPDATE accounts SET amount = amount + ?", (amount,))
        return "paid"


@pytest.mark.parametrize(("fault", "attempts"), [("before-decision", 2), ("after-decision", 1)])
def test_run_pays_exactly_once_after_any_failure(
    cluster: OneNodeCluster, client: Client, files: dict[str, Path], fault: str, attempts: int
) -> None:
    ledger, orders = balances(files)
    work = Transfer(files)
    cluster.fail_next(fault)
    assert client.run(work, timeout=1.0) == "paid"
    cluster.settle()
    assert balances(files) == [ledger - 10, orders + 10]
    assert work.attempts == attempts


class Referable(sqlite3.Connection):
    """The class itself does not support weak references."""


@pytest.mark.parametrize("fault", ["before-decision", "after-decision", "too late"])
def test_failed_transaction_leaks_no_connections(cluster: OneNodeCluster, files: dict[str, Path], fault: str) -> None:
    """Otherwise sockets and files stay open until the garbage collector runs, and Python warns about them."""
    client = cluster.client()

    def fail() -> list[weakref.ref[object]]:
        is_late = fault == "too late"
        if not is_late:
            cluster.fail_next(fault)
        connections = [Referable(file) for file in files.values()]
        with suppress(Aborted, InDoubt), client.transaction(timeout=0.5 if is_late else 1.0) as tx:
            for name, connection in zip(NAMES, connections, strict=True):
                tx.enlist(connection, name).execute("UPDATE accounts SET amount = amount")
            time.sleep(0.5 if is_late else 0.0)
        for connection in connections:
            connection.close()
        return [weakref.ref(each) for each in (*connections, *(link.conn for link in client._requests._links))]

    gc.collect()
    gc.disable()
    try:
        kept = fail()
        client.close()
        assert [each() for each in kept] == [None] * 3
    finally:
        gc.enable()
    cluster.settle()


def test_halted_node_fails_the_test() -> None:
    def scene() -> None:
        with testing.cluster() as cluster, cluster.client() as client:
            assert client.cluster_id()
            cluster._loop.call_soon_threadsafe(cluster._halt, StorageError("the disk is full"))
            cluster._thread.join()
            with pytest.raises(Unavailable):
                client.decide(TxId.new(), COMMIT, ["bank"], timeout=1.0)

    with pytest.raises(Halt, match="the disk is full"):
        scene()


def test_unknown_fault_is_refused(cluster: OneNodeCluster) -> None:
    with pytest.raises(LocalProtocolError, match="must be 'before-decision' or 'after-decision'"):
        cluster.fail_next("sometimes")


def test_unsuitable_database_is_refused_at_once(tmp_path: Path) -> None:
    threads = threading.active_count()
    with pytest.raises(ConfigError, match="ledger"), testing.cluster({"ledger": "oracle://db/shop"}):
        raise AssertionError
    with pytest.raises(Unavailable), testing.cluster({"ledger": f"sqlite:///{tmp_path}/absent.db"}):
        raise AssertionError
    assert threading.active_count() == threads


@pytest.mark.nightly
def test_cluster_starts_despite_process_stall() -> None:
    """Every event counts as slow, as during a pause.

    A separate process is used because a failure is a start that never ends.
    """
    program = (
        "from raftcoord import limits, testing\n"
        "limits.OBSERVER_SLOW_MS, limits.OBSERVER_REST = 0, 10**9\n"
        "with testing.cluster(): print('started')"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout == "started\n"


def test_fail_next_raises_immediately_with_fault_name() -> None:
    with testing.cluster() as cluster, cluster.client() as client:
        for fault, error in (("before-decision", Unavailable), ("after-decision", InDoubt)):
            cluster.fail_next(fault)
            with pytest.raises(error, match=fault) as raised:
                client.decide(TxId.new(), COMMIT, timeout=600)
            assert "release" not in str(raised.value)


def test_factory_participant_is_closed_with_cluster(tmp_path: Path) -> None:
    closed = []

    class Bank(SqliteParticipant):
        def close(self) -> None:
            closed.append(super().close())

    with testing.cluster() as cluster:
        cluster.serve(lambda: Bank(tmp_path / "bank.db"), "bank")
        assert not closed
    assert closed

"""Sharding keys across clusters. Tests that run transactions use real node processes."""

import asyncio
import sqlite3
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from raftcoord import COMMIT, AsyncClusters, Clusters, ConfigError, LocalProtocolError, LockLost, State, TxId
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.fences import ensure_table
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlite import SqliteParticipant
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.pages import block
from tests.support.paths import program_environment
from tests.support.until import until

KEYS = [f"order-{number}" for number in range(2_000)]


def files(directory: Path, *names: str) -> list[Path]:
    """Write a single-node cluster.yaml for each name."""
    found = []
    for name in names:
        (directory / name).mkdir(exist_ok=True)
        config = write_local_config(directory / name, nodes=1, cluster=name)
        assert config.path is not None
        found.append(config.path)
    return found


def chosen(clusters: Clusters) -> dict[str, str]:
    return {key: clusters.name_for(key) for key in KEYS}


def test_key_to_cluster_mapping_is_deterministic(tmp_path: Path) -> None:
    paths = files(tmp_path, "east", "north", "west")
    with Clusters(paths) as clusters, Clusters(reversed(paths)) as others:
        assert clusters.names == ("east", "north", "west")
        assert chosen(clusters) == chosen(others)
        assert min(Counter(chosen(clusters).values()).values()) > len(KEYS) / 4
        # These may not change: programs of two releases run at the same time.
        named = [clusters.name_for(key) for key in ("order-4711", "é", "\ud800")]
        assert named == ["east", "west", "north"]
        assert all(clusters.name_for(f"e\u0301{key}") == clusters.name_for(f"é{key}") for key in KEYS[:50])


def test_new_cluster_takes_only_its_share_of_keys(tmp_path: Path) -> None:
    paths = files(tmp_path, "east", "north", "west")
    with Clusters(paths[:2]) as before, Clusters(paths) as after:
        was, now = chosen(before), chosen(after)
    moved = {key for key in KEYS if was[key] != now[key]}
    assert {now[key] for key in moved} == {"west"}
    assert len(KEYS) / 4 < len(moved) < len(KEYS) / 2


def test_invalid_files_keys_and_names_are_rejected(tmp_path: Path) -> None:
    east, west = files(tmp_path, "east", "west")
    (tmp_path / "other").mkdir()
    namesake = write_local_config(tmp_path / "other", nodes=1, cluster="east")
    renamed = tmp_path / "renamed.yaml"
    renamed.write_text(east.read_text().replace("'east'", "'south'"))
    by_name = tmp_path / "by_name.yaml"
    by_name.write_text(east.read_text().replace("127.0.0.1", "localhost"))
    for given, words in (
        ([], "pass at least one cluster.yaml"),
        ([east, east], "describe the same cluster; list it only once"),
        ([Config.load(east)] * 2, "describe the same cluster; list it only once"),
        ([east, renamed], "describe the same cluster; list it only once"),
        ([east, by_name], "describe the same cluster; list it only once"),
        ([east, namesake], "two clusters with the name 'east'; create the new one with another name"),
        ([east, tmp_path / "none.yaml"], "there is no file"),
    ):
        with pytest.raises(ConfigError, match=words):
            Clusters(given)
    with Clusters([east, west]) as clusters:
        with pytest.raises(
            ConfigError, match=r"there is no cluster 'eats'; the clusters are east, west; did you mean 'east'\?"
        ):
            clusters.named("eats")
        with pytest.raises(LocalProtocolError, match="string such as 'order-4711', got 4711"):
            clusters.for_key(4711)  # type: ignore[arg-type]
        with pytest.raises(LocalProtocolError, match="key must be a non-empty string"):
            clusters.for_key("")
    with pytest.raises(LocalProtocolError, match="closed"):
        clusters.for_key("order-4711")
    with Clusters(east) as alone:  # type: ignore[arg-type]  # one path instead of a list
        assert alone.names == ("east",)


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    """Two clusters of one node each."""
    paths = files(tmp_path_factory.mktemp("clusters"), "east", "west")
    clusters = [LocalCluster(Config.load(path), throwaway=True) for path in paths]
    try:
        for cluster in clusters:
            cluster.start_all()
        yield paths
    finally:
        for cluster in clusters:
            cluster.stop_all()


@pytest.mark.cluster
def test_for_key_routes_transaction_to_one_cluster(running: list[Path]) -> None:
    with Clusters(running, name="shop") as clusters:
        txids: dict[str, TxId] = {}
        for key in KEYS[:8]:
            client = clusters.for_key(key)
            assert client is clusters.named(clusters.name_for(key))
            txids[key] = TxId.new()
            assert until(lambda client=client, key=key: client.decide(txids[key], COMMIT), "a leader")  # type: ignore[misc]
        assert {clusters.name_for(key) for key in txids} == {"east", "west"}
        for key, txid in txids.items():
            (other,) = {*clusters.names} - {clusters.name_for(key)}
            assert clusters.for_key(key).status(txid).state is State.COMMITTED
            assert clusters.named(other).status(txid).state is State.UNDECIDED


@pytest.mark.cluster
def test_async_clusters_route_keys_and_close(running: list[Path]) -> None:
    async def test() -> None:
        with Clusters(running) as blocking:
            names = {key: blocking.name_for(key) for key in KEYS}
        async with AsyncClusters(running) as clusters:
            assert {key: clusters.name_for(key) for key in KEYS} == names
            client = clusters.for_key(KEYS[0])
            assert client is clusters.for_key(KEYS[0])
            txid = TxId.new()
            assert await client.decide(txid, COMMIT, timeout=30)
        with pytest.raises(LocalProtocolError, match="closed"):
            await client.status(txid)
        with pytest.raises(LocalProtocolError, match="closed"):
            clusters.for_key(KEYS[0])

    asyncio.run(test())


@pytest.mark.cluster
def test_cluster_outage_does_not_affect_other_keys(running: list[Path], tmp_path: Path) -> None:
    (down,) = files(tmp_path, "north")
    with Clusters([*running, down]) as clusters:
        key = next(key for key in KEYS if clusters.name_for(key) == "east")
        assert clusters.for_key(key).decide(TxId.new(), COMMIT, timeout=30)
        assert set(clusters._clients) == {"east"}


# -- the manual's steps for changing the cluster list


def key_of_west(running: list[Path]) -> str:
    with Clusters(running) as clusters:
        return next(key for key in KEYS if clusters.name_for(key) == "west")


@pytest.fixture(scope="module")
def shared_bank(running: list[Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[SqliteParticipant]:
    with ExitStack() as stack:
        bank = stack.enter_context(closing(SqliteParticipant(tmp_path_factory.mktemp("bank") / "bank.db")))
        bank.open_accounts({"alice": 100, "bob": 100})
        stack.callback(serve_in_thread(bank, "bank", running))
        with Clusters(running) as clusters:
            probe = {"bank": [{"op": "expect", "key": "alice", "amount": 100}]}
            until(lambda: all(clusters.named(name).submit(probe, wait="completed") for name in clusters.names))
        yield bank


@pytest.mark.cluster
def test_moved_lock_works_after_its_fence_is_deleted(running: list[Path], tmp_path: Path) -> None:
    key = key_of_west(running)
    file = tmp_path / "orders.db"
    file.touch()
    with closing(drivers.connect(f"sqlite:///{file}")) as session:
        ensure_table(session)

    def write(clusters: Clusters) -> int:
        client = clusters.for_key(key)
        with client.lock(key, timeout=60, ttl=60) as lock, client.transaction(timeout=60) as tx:
            tx.enlist(orders, "orders")
            tx.fence("orders", lock)
            return lock.token

    with closing(sqlite3.connect(file)) as orders, Clusters(running[:1]) as before, Clusters(running) as after:
        with after.for_key(key).lock(key, timeout=60) as lock:
            west_token = lock.token
        while write(before) < west_token + 30:
            pass
        with pytest.raises(LockLost):
            write(after)
        orders.executescript(block("sql delete fences"))
        write(after)


@pytest.mark.cluster
def test_request_with_stored_cluster_name_pays_once(running: list[Path], shared_bank: SqliteParticipant) -> None:
    key = key_of_west(running)
    created_ms = TxId.new().ms
    payloads = {"bank": [{"op": "add", "key": "alice", "amount": -10}]}

    def pay(paths: list[Path]) -> None:
        with Clusters(paths) as clusters:
            assert clusters.named("east").submit(payloads, key=key, created_ms=created_ms, wait="completed", timeout=60)

    east, west = running
    pay([east])
    pay([east, west])
    with pytest.raises(ConfigError, match="no cluster 'east'"):
        pay([west])
    assert shared_bank.balances()["alice"] == 90


DYING_CALLER = """
import os, sys, raftcoord
with raftcoord.Client.from_config(sys.argv[1]).transaction(timeout=10) as tx:
    tx.call("bank", [{"op": "set", "key": "bob", "amount": 0}])
    print(tx.txid, flush=True)
    os._exit(0)
"""


@pytest.mark.nightly
@pytest.mark.cluster
@pytest.mark.usefixtures("shared_bank")
def test_dead_callers_branch_ends_within_the_advised_wait(running: list[Path]) -> None:
    command = [sys.executable, "-c", DYING_CALLER, str(running[1])]
    txid = subprocess.check_output(command, env=program_environment(), text=True).strip()
    with Clusters(running) as clusters:
        west = clusters.named("west")
        until(lambda: west.status(txid).state is State.ABORTED, "the participant resolves the branch", 10 + 60)
        until(lambda: not west.admin.transactions("open"))
        assert clusters.named("east").submit({"bank": [{"op": "expect", "key": "bob", "amount": 100}]}, timeout=60)

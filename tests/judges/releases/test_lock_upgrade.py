"""Joined services keep their locks while a cluster of the previous release is upgraded from version 6."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client
from raftcoord.api.operations import LOCKS
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.client.txn.joined.locking_shop import REPAIRED, Shop, wait_for_resolver
from tests.databases.banks import PostgreSqlBank
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.node_of_a_release import FIRST, MODULE, choose, found_at_version
from tests.judges.releases.sources import ROOT, python_of, unpack
from tests.support.until import until

pytestmark = [pytest.mark.real_start, pytest.mark.cluster, pytest.mark.slow("it starts a node of each release")]

OLD_SERVICE = """
import sys, raftcoord
stock, points = sys.argv[1:]
from tests.client.txn.joined.locking_shop import UNCHANGED, Shop

urls = {"stock": stock, "points": points}
with raftcoord.Client.from_env(resources=urls) as client:
    assert {Shop(client, urls, shape).place_order() for shape in UNCHANGED} == {"committed"}
    assert Shop(client, urls, "in_turn").place_order() == "committed"
"""


@pytest.fixture
def urls(postgresql: Any) -> Iterator[dict[str, str]]:
    with ExitStack() as stack:
        yield {name: stack.enter_context(closing(PostgreSqlBank(postgresql))).url for name in ("stock", "points")}


def test_held_kept_and_awaited_locks_survive_the_upgrade(
    urls: dict[str, str], tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check_version_6() -> None:
        wait_for_resolver(client, urls)
        for shape in "same_options_again", "fence_twice", "in_turn", "another_ttl":
            assert Shop(client, urls, shape).place_order() == REPAIRED.get(shape, "committed")

    def restart(source: Path) -> None:
        cluster.stop("n1")
        choose(tmp_path / "cluster.yaml", "n1", source)
        cluster.start("n1")

    def get_token(name: str) -> int:
        with client.lock(name, timeout=120, ttl=120) as lock:
            return lock.token

    def raise_version(_: object) -> None:
        token = get_token("kept")
        with client.lock("held", ttl=120):
            waiters.extend(threads.submit(get_token, name) for name in ("kept", "held"))
            until(lambda: sum(not row.token for row in client.ask(LOCKS).rows) == 2)
            assert client.admin.raise_version()["was"] == 6
        assert get_token("kept") == token

    def order(tx: Any) -> None:
        shop.call(tx, "stock", raise_version)
        shop.call(tx, "points", lambda _: tokens.extend(map(get_token, ("kept", "held"))))
        assert not any(each.done() for each in waiters)

    old = found_at_version(6, unpack(PREVIOUS_RELEASE, tmp_path_factory.mktemp("release")))
    waiters, tokens = list[Any](), list[int]()
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv(FIRST, str(old))
    monkeypatch.setenv("RAFTCOORD_CONFIG", str(tmp_path / "cluster.yaml"))
    cluster = LocalCluster(write_local_config(tmp_path, nodes=1), throwaway=True, node_module=MODULE)
    try:
        cluster.start_all()
        with ThreadPoolExecutor() as threads, Client.from_env(resources=urls, resolver=True) as client:
            with client.lock("before the upgrade", ttl=120) as stored:
                check_version_6()
                restart(ROOT)
                check_version_6()
                with client.lock("before the rollback", ttl=120):
                    restart(old)
                    assert client.ask(LOCKS, 1, "before the rollback").rows
                restart(ROOT)
                wait_for_resolver(client, urls)
                (shop := Shop(client, urls, "")).order(order)
                assert shop.errors == []
                assert min(each.result() for each in waiters) > max(tokens)
                assert [row.token for row in client.ask(LOCKS, 9, "before the upgrade").rows] == [stored.token]
            assert Shop(client, urls, "in_turn").place_order() == "committed"
            subprocess.run(**python_of(old, "-c", OLD_SERVICE, *urls.values(), cwd=tmp_path), check=True)
    finally:
        cluster.kill("n1")

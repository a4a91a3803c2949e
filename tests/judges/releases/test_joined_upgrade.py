"""A cluster of the previous release, at version 6 and with TLS, is upgraded under joined orders without retries.

``pytest -s`` shows the counts.
"""

import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client
from raftcoord.api.operations import TICKET_KEY
from raftcoord.config import Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.databases.banks import PostgreSqlBank
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.node_of_a_release import FIRST, MODULE, choose, found_at_version
from tests.judges.releases.sources import ROOT, python_of, unpack
from tests.support.shell import raftcoord
from tests.support.until import until

pytestmark = [pytest.mark.real_start, pytest.mark.cluster, pytest.mark.nightly]

_FAST_ROTATION = """
from raftcoord.node.transactions import ticket_keys
ticket_keys.REPLACED_AFTER_MS, ticket_keys.OVERLAP_MS = 15_000, 2_000
"""


class Shop(ExitStack):
    """A joined service, and callers that each place up to ten orders a second."""

    def __init__(self, directory: Path, config: Config, orders: str, stock: str) -> None:
        super().__init__()
        self._directory, self._config, self._orders, self._stock = directory, config, orders, stock
        self._ports_in_use: list[str] = []
        self.service: tuple[Any, str] = None, ""
        self.results: list[tuple[str, str]] = []
        """The key id and the result of each order."""
        self.callers = ExitStack()

    def _start(self, source: Path, *arguments: str) -> Any:
        options = python_of(
            source, ROOT / "tests/judges/releases/service_of_a_release.py", *arguments, cwd=self._directory
        )
        options["env"] |= {
            "RAFTCOORD_URL": "raftcoord://" + ",".join(str(each.client) for each in self._config.nodes),
            "RAFTCOORD_CREDENTIALS": str(self._directory / "certs/client.shop.pem"),
        }
        process = self.enter_context(subprocess.Popen(**options, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        self.callback(process.kill)
        return process

    def start_service(self, source: Path) -> tuple[Any, str]:
        """Return a process and its port. It has no keys before its first request."""
        process = self._start(source, "serve", self._stock)
        return process, process.stdout.readline().strip()

    def switch_to(self, service: tuple[Any, str]) -> None:
        (old, port), self.service = self.service, service
        self.wait_for_orders()
        until(lambda: port not in self._ports_in_use, "the old process has no requests")
        old.stdin.close()
        old.wait(60)

    def add_caller(self, source: Path) -> None:
        process, has_ordered, is_done = self._start(source, "order", self._orders), threading.Event(), threading.Event()

        def place_orders() -> None:
            while not is_done.wait(0.1):
                self._ports_in_use.append(port := self.service[1])
                print(port, file=process.stdin, flush=True)
                self.results.append(process.stdout.readline().rstrip().partition(" ")[::2])
                self._ports_in_use.remove(port)
                has_ordered.set()

        (thread := threading.Thread(target=place_orders)).start()
        self.callers.callback(thread.join)
        self.callers.callback(is_done.set)
        until(has_ordered.is_set, "the caller has started")

    def wait_for_orders(self) -> None:
        goal = len(self.results) + 20
        until(lambda: len(self.results) >= goal, "more orders have ended")

    @contextmanager
    def stage(self, name: str) -> Iterator[None]:
        first = len(self.results)
        yield
        results = self.results[first:]
        failed, keys = [result for _, result in results if result != "committed"], {key for key, _ in results}
        print(f"{name}: {len(failed)} of {len(results)} orders failed; keys in use: {len(keys)}", *failed, sep="\n  ")


def test_upgrade_rotation_and_stops_lose_no_order(
    postgresql: Any, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    def command(*arguments: str) -> None:
        done = raftcoord(*arguments, "-c", str(path))
        assert done.code == 0, done

    def list_nodes_leader_first() -> list[str]:
        leader = until(lambda: operator.admin.node_info()["leader"])
        return sorted(("n1", "n2", "n3"), key=lambda name: name != leader)

    def start_node(name: str, source: Path) -> None:
        choose(path, name, source)
        cluster.start(name)
        until(lambda: raftcoord("status", "-c", str(path)).code == 0, "the cluster is healthy")
        shop.wait_for_orders()

    def stop_each_node(*before: str) -> None:
        for name, source in zip(list_nodes_leader_first(), (previous, ROOT, ROOT), strict=True):
            service = shop.start_service(source)
            if before and source == previous:
                command(*before)
            cluster.stop(name)
            shop.switch_to(service)
            start_node(name, rotating)

    previous = found_at_version(6, unpack(PREVIOUS_RELEASE, tmp_path_factory.mktemp("release")))
    rotating, path = tmp_path_factory.mktemp("rotating"), tmp_path / "cluster.yaml"
    (rotating / "raftcoord").symlink_to(ROOT / "raftcoord")
    (rotating / "sitecustomize.py").write_text(_FAST_ROTATION)
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv(FIRST, str(previous))
    write_local_config(tmp_path)
    command("certs", "init")
    command("certs", "issue", "client:shop")
    cluster = LocalCluster(config := Config.load(path), throwaway=True, node_module=MODULE)
    with ExitStack() as stack:
        orders, stock = (stack.enter_context(closing(PostgreSqlBank(postgresql))) for _ in range(2))
        stack.callback(cluster.stop_all)
        cluster.start_all()
        operator = stack.enter_context(Client.from_config(config))
        shop = stack.enter_context(Shop(tmp_path, config, orders.url, stock.url))
        shop.service = shop.start_service(previous)
        with shop.callers:
            with shop.stage("rolling upgrade"):
                shop.add_caller(previous)
                shop.add_caller(ROOT)
                for name in reversed(list_nodes_leader_first()):
                    cluster.stop(name)
                    start_node(name, ROOT)
                assert operator.admin.node_info()["cluster_version"] == 6
            with shop.stage("raftcoord upgrade, and at once a stop of each node"):
                stop_each_node("upgrade", "-y")
            with shop.stage("key rotation"):
                known = {each["id"] for each in operator.ask(TICKET_KEY)["valid"]}
                until(lambda: operator.ask(TICKET_KEY)["id"] not in known, "a new key is issued")
            with shop.stage("a stop of each node"):
                stop_each_node()
        assert {key for key, _ in shop.results} - known
        assert {result for _, result in shop.results} == {"committed"}
        until(lambda: not orders.prepared() + stock.prepared(), "all branches have ended")
        amounts = [bank.sql("SELECT amount FROM accounts")[0][0] for bank in (orders, stock)]
        assert amounts == [100 + len(shop.results), 100 - len(shop.results)]

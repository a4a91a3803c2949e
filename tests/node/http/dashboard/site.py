"""A cluster whose nodes have HTTP ports, with the participants alice and bob."""

import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx

from raftcoord import Client
from raftcoord.config import Address, Config
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from raftcoord.types import Branch, TxId
from tests.support.paths import program_environment
from tests.support.until import until

PAYMENT = {"alice": -100, "bob": 100}


def write_http_config(directory: Path, nodes: int, resources: Mapping[str, str] | None = None) -> Config:
    config = write_local_config(directory, nodes=nodes)
    ports = zip(config.nodes, find_free_ports(nodes), strict=True)
    config = replace(
        config,
        nodes=tuple(replace(node, http=Address("127.0.0.1", port)) for node, port in ports),
        resources=tuple(ResourceConfig(Branch(name), url) for name, url in (resources or {}).items()),
    )
    (directory / "cluster.yaml").write_text(config.to_yaml())
    return Config.load(directory / "cluster.yaml")


class Site(ExitStack):
    """``url`` is the dashboard of n1."""

    def __init__(self, directory: Path, nodes: int, resources: Mapping[str, str] | None = None) -> None:
        super().__init__()
        self.directory = directory
        self.config = write_http_config(directory, nodes, resources)
        self.url = f"http://{self.config.nodes[0].http}"
        self.cluster = LocalCluster(self.config, throwaway=True)
        self.client = self.enter_context(Client.from_config(self.config))
        self._http = self.enter_context(httpx.Client(base_url=self.url, trust_env=False, timeout=60))
        self._accounts: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *accounts: str) -> None:
        """Start the nodes and these participants, unless they are running."""
        for name in self.cluster.start_all():
            self.callback(self.cluster.kill, name)
        for name in set(accounts) - self._accounts.keys():
            command = [sys.executable, "-P", str(Path(__file__).with_name("account.py")), name]
            environment = program_environment() | {"RAFTCOORD_CONFIG": "cluster.yaml"}
            self._accounts[name] = self.enter_context(subprocess.Popen(command, cwd=self.directory, env=environment))
            self.callback(self._accounts[name].kill)

        def is_ready(status: Any) -> bool:
            return bool(status["leader"]) and set(accounts) <= set(status["participants"])

        until(lambda: all(map(is_ready, self.client.admin.nodes().values())))

    def kill_account(self, name: str) -> None:
        process = self._accounts.pop(name)
        process.kill()
        process.wait()

    @contextmanager
    def blocking(self, name: str, function: str) -> Iterator[None]:
        """Make the participant wait in this function."""
        path = self.directory / f"{name}.{function}"
        path.touch()
        try:
            yield
        finally:
            path.unlink()

    def pay_and_lose_bob(self) -> TxId:
        """Commit a payment, and kill bob before it has confirmed it."""
        with self.blocking("bob", "confirm"):
            outcome = self.client.submit(PAYMENT)
            assert outcome
            self.kill_account("bob")
        return outcome.txid

    def get(self, operation: str, **params: Any) -> Any:
        response = self._http.get(f"/v1/{operation}", params=params)
        assert response.is_success, response.text
        return response.json()

"""The OpenAPI document has free-form payloads and typed results. The node checks the range of integers."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from raftcoord import Client, TxId
from raftcoord.config import Address, Config
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import find_free_ports
from tests.support.new_process import NewProcess


@contextmanager
def connect_to_new_node() -> Iterator[httpx.Client]:
    without_http = write_local_config(Path.cwd(), nodes=1)
    (port,) = find_free_ports(1)
    node = replace(without_http.nodes[0], http=Address("127.0.0.1", port))
    Path("cluster.yaml").write_text(replace(without_http, nodes=(node,)).to_yaml())
    config = Config.load("cluster.yaml")
    cluster = LocalCluster(config, throwaway=True)
    try:
        cluster.start_all()
        with Client.from_config(config) as client:
            client.cluster_id(timeout=60)
        with httpx.Client(base_url=f"http://{config.nodes[0].http}", timeout=60, trust_env=False) as http:
            yield http
    finally:
        cluster.stop_all()


def describe_payload_and_result() -> list[str]:
    with connect_to_new_node() as http:
        document = http.get("/openapi.json").json()
    payload = document["components"]["schemas"]["Payload"]
    result = document["paths"]["/v1/submit"]["post"]["responses"]["200"]["content"]["application/json"]["schema"]
    return ["union" if "anyOf" in payload else "free-form", "typed" if result else "untyped"]


def submit_integers_at_limit() -> list[int]:
    with connect_to_new_node() as http:
        requests = [{"txid": str(TxId.new()), "payloads": {"bank": amount}} for amount in (2**64 - 1, 2**64)]
        return [http.post("/v1/submit", json=each).status_code for each in requests]


@pytest.mark.cluster
@pytest.mark.slow("starts two nodes")
def test_payload_is_free_form_but_its_integers_are_limited(in_new_process: NewProcess) -> None:
    assert in_new_process(describe_payload_and_result) == ["free-form", "typed"]
    assert in_new_process(submit_integers_at_limit) == [200, 400]

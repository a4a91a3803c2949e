"""The OpenAPI document has free-form payloads and typed results. Requests and responses are unchanged."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from raftcoord import Client, TxId
from raftcoord.processes.local_cluster import LocalCluster
from tests.releases.data import write_config
from tests.releases.pairs import Pair


@contextmanager
def connect_to_new_node() -> Iterator[httpx.Client]:
    config = write_config(Path.cwd(), http=True)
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
@pytest.mark.slow("starts four nodes")
def test_only_description_changes(pair: Pair) -> None:
    pair.changed(describe_payload_and_result, before=["union", "untyped"], now=["free-form", "typed"])
    pair.same(submit_integers_at_limit, result=[200, 400])

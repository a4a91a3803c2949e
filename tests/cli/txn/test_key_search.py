"""``txn why --key`` finds a submit without its creation time."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcoord import COMMIT, Client, testing, txid_for
from raftcoord._internal.env import wall_ms
from raftcoord.api import operations
from raftcoord.api.key_txids import compute_key_digest
from raftcoord_cli.main import main

HOUR_MS = 3_600_000


@pytest.fixture
def caller(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    with testing.cluster() as cluster:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        yield cluster.client()


def why(key: str, *options: str) -> Result:
    return CliRunner().invoke(main, ["txn", "why", "--key", key, *options])


def read(key: str) -> Any:
    result = why(key, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def bind(caller: Client, key: str) -> int:
    created_ms: int = caller.ask(operations.BIND_KEY, compute_key_digest(key).hex()).created_ms
    return created_ms


def test_key_is_explained_by_its_latest_attempt(caller: Client) -> None:
    created_ms = bind(caller, "a")
    (running,) = read("a")["submits"]
    assert (running["created_ms"], running["attempts"][0]["state"]) == (created_ms, "UNDECIDED")
    caller.resolve(txid_for("a", created_ms))
    assert "This abort is temporary" in read("a")["submits"][0]["why"]
    txid = txid_for("a", created_ms, 1)
    assert not caller.status(txid).final

    caller.decide(txid, COMMIT, ["shop"])
    (stuck,) = read("a")["submits"]
    assert stuck["txid"] == caller.admin.find_key("a").txid == str(txid)
    assert [(each["state"], each["open"]) for each in stuck["attempts"]] == [("ABORTED", False), ("COMMITTED", True)]
    assert f"--created-ms {created_ms}" in why("a").stdout
    assert str(txid) in CliRunner().invoke(main, ["txn", "show", "--key", "a"]).stdout


def test_key_without_a_binding_needs_its_time(caller: Client) -> None:
    old_ms = wall_ms() - HOUR_MS
    caller.resolve(txid_for("old", old_ms), branch="bank-a")
    for missed in (why("old"), CliRunner().invoke(main, ["txn", "show", "--key", "old"])):
        assert missed.exit_code == 2
        assert all(part in missed.stderr for part in ("no submit with", "add --created-ms"))
    assert "Aborted" in why("old", "--created-ms", str(old_ms)).stdout


@pytest.mark.slow("waits for a node that is unreachable")
def test_key_in_a_database_is_shown_with_its_submit_and_without_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop.db").touch()
    with testing.cluster({"shop": f"sqlite:///{tmp_path}/shop.db"}) as cluster:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        client = cluster.client()
        client.run(lambda tx: 1, key="a", operation="order")
        client.resolve(txid_for("a", bind(client, "a")))
        found = read("a")
        assert (len(found["requests"]), len(found["submits"])) == (1, 1)
        missed = why("b")
        assert (missed.exit_code, "No submit with this key" in missed.stdout) == (0, True)
        with cluster.unreachable():
            found = read("a")
        assert (len(found["requests"]), found["submits"]) == (1, [])
        assert "Submits were not searched" in found["not_searched"][0]


@pytest.mark.slow("waits for a node that is unreachable")
def test_key_without_a_database_or_nodes_is_a_usage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    with testing.cluster() as cluster, cluster.unreachable():
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        result = why("a")
    assert (result.exit_code, "Submits were not searched" in result.output) == (2, True)

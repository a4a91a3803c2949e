"""``txn why --key`` finds a submit without its creation time."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcoord import COMMIT, Client, TxId, testing, txid_for
from raftcoord._internal.env import wall_ms
from raftcoord.admin.keys import search
from raftcoord_cli.main import main

HOUR_MS = 3_600_000


@pytest.fixture
def caller(monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of a new cluster, in which the search reads only ten recent transactions."""
    monkeypatch.setattr(search, "RECENT_MAX", 10)
    with testing.cluster() as cluster:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        yield cluster.client()


def why(key: str, *options: str) -> Result:
    return CliRunner().invoke(main, ["txn", "why", "--key", key, *options])


def read(key: str) -> Any:
    result = why(key, "-o", "json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def finish_others(caller: Client, count: int = 12) -> None:
    for _ in range(count):
        caller.resolve(TxId.new())


def test_every_time_of_a_key_is_explained_by_its_latest_attempt(caller: Client) -> None:
    now_ms = wall_ms()
    caller.resolve(txid_for("a", now_ms - 1))
    caller.decide(txid_for("a", now_ms - 1, 1), COMMIT, ["shop"])
    caller.resolve(txid_for("a", now_ms))
    caller.resolve(txid_for("b", now_ms))
    stuck, aborted = read("a")["submits"]
    assert (stuck["created_ms"], stuck["txid"]) == (now_ms - 1, str(txid_for("a", now_ms - 1, 1)))
    assert [(each["state"], each["open"]) for each in stuck["attempts"]] == [("ABORTED", False), ("COMMITTED", True)]
    assert (aborted["created_ms"], aborted["state"]) == (now_ms, "ABORTED")
    assert "This abort is temporary" in aborted["why"]
    text = why("a").stdout
    assert all(part in text for part in ("several creation times", f"--created-ms {now_ms}", "were not searched"))
    assert not caller.status(txid_for("a", now_ms, 1)).final


def test_open_recent_and_new_submits_are_found_and_others_are_reported_as_not_searched(caller: Client) -> None:
    old_ms = wall_ms() - HOUR_MS
    caller.decide(txid_for("open", old_ms, 7), COMMIT, ["shop"])
    caller.resolve(txid_for("old", old_ms))
    caller.resolve(txid_for("new", wall_ms() + 60_000))
    finish_others(caller)
    caller.resolve(txid_for("recent", old_ms))
    for key in ("open", "recent", "new"):
        found = read(key)
        assert len(found["submits"]) == 1
        assert "Finished transactions that were created at or before" in " ".join(found["not_searched"])
    missed = why("old")
    assert missed.exit_code == 2
    assert all(part in missed.stderr for part in ("no submit with", "were not searched", "add --created-ms"))
    assert "Aborted" in why("old", "--created-ms", str(old_ms)).stdout


def test_commit_outside_the_search_is_found_from_an_earlier_attempt(caller: Client) -> None:
    old_ms = wall_ms() - HOUR_MS
    caller.decide(txid_for("a", old_ms, 1), COMMIT, ["shop"])
    caller.complete(txid_for("a", old_ms, 1))
    finish_others(caller)
    caller.resolve(txid_for("a", old_ms))
    (submit,) = read("a")["submits"]
    assert (submit["txid"], submit["state"]) == (str(txid_for("a", old_ms, 1)), "COMMITTED")


def test_limits_on_open_transactions_and_times_are_reported(caller: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "OPEN_MAX", 11)
    now_ms = wall_ms()
    for age_ms in range(20):
        caller.decide(txid_for("a", now_ms - 20 + age_ms), COMMIT, ["shop"])
    found = read("a")
    assert len(found["submits"]) == 10
    notes = " ".join(found["not_searched"])
    assert "Only 10 of 11 creation times" in notes
    assert "Only the newest 11 open transactions" in notes


@pytest.mark.slow("waits for a node that is unreachable")
def test_key_in_a_database_is_shown_with_its_submit_and_without_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "shop.db").touch()
    with testing.cluster({"shop": f"sqlite:///{tmp_path}/shop.db"}) as cluster:
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(cluster.config.path))
        client = cluster.client()
        client.run(lambda tx: 1, key="a")
        client.resolve(txid_for("a", wall_ms()))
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

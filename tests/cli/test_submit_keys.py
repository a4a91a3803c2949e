"""With keys, the same command finishes a file, and the txn commands find its lines."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftcoord import testing, txid_for
from raftcoord.testing.one_node import OneNodeCluster
from raftcoord_cli.main import main
from tests.client.gated_bank import GatedBank

CREATED_MS = int(time.time()) * 1000
TIME = ("--created-ms", str(CREATED_MS))
PAY = {"branches": {"bank": [{"op": "add", "key": "alice", "amount": -50, "min": 0}]}}


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OneNodeCluster]:
    """Provide a cluster whose bank covers two payments."""
    monkeypatch.chdir(tmp_path)
    with testing.cluster() as started:
        started.serve(GatedBank(tmp_path / "bank.db"), "bank")
        monkeypatch.setenv("RAFTCOORD_CONFIG", str(started.config.path))
        yield started


def submit(lines: list[dict[str, Any]], *options: str, timeout: str = "60") -> Result:
    Path("pay.jsonl").write_text("\n".join(map(json.dumps, lines)))
    return CliRunner().invoke(main, ["submit", "pay.jsonl", "--timeout", timeout, *options])


def test_same_command_pays_each_line_once(cluster: OneNodeCluster) -> None:
    cluster.client().resolve(txid_for("b", CREATED_MS - 1), branch="bank-a", timeout=60)  # as if its node died
    lines = [PAY | {"key": "a"}, PAY | {"key": "b", "created_ms": CREATED_MS - 1}]
    for _ in range(2):
        result = submit(lines, "--many", "-o", "json", *TIME)
        assert result.exit_code == 0, result.output
        last = json.loads(result.stdout.splitlines()[-1])
        assert (last["key"], last["txid"]) == ("b", str(txid_for("b", CREATED_MS - 1, 1)))
    assert submit([PAY], "--key", "a", *TIME).exit_code == 0
    assert submit([PAY], "--key", "c", *TIME).exit_code == 3


@pytest.mark.parametrize("command", ["show", "why"])
def test_txn_commands_find_the_latest_attempt(cluster: OneNodeCluster, command: str) -> None:
    def find(*options: str) -> str:
        return CliRunner().invoke(main, ["txn", command, "--key", "a", *options]).output

    cluster.client().resolve(txid_for("a", CREATED_MS), branch="bank-a", timeout=60)
    assert "This abort is temporary" in find(*TIME)
    assert submit([PAY], "--key", "a", *TIME).exit_code == 0
    found = json.loads(find(*TIME, "-o", "json"))
    assert (found["txid"], found["state"]) == (str(txid_for("a", CREATED_MS, 1)), "COMMITTED")
    assert found["txid"] in find()


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ({}, "would repeat every line"),
        ({"txid": str(txid_for("a", CREATED_MS))}, "stay aborted. A key that you add now"),
        ({"key": "a", "created_ms": CREATED_MS}, "run the same command again"),
    ],
)
def test_unfinished_run_says_what_a_repeat_would_do(cluster: OneNodeCluster, name: dict[str, Any], advice: str) -> None:
    result = submit([{"branches": {"absent": 1}, **name}], "--many", timeout="0.2")
    assert advice in result.stdout.splitlines()[-1]


@pytest.mark.parametrize(
    ("last", "options", "message"),
    [
        ({"key": "a"}, TIME, "line 1 already uses this key"),
        ({"key": "b"}, (), "needs its creation time"),
        ({"key": None}, TIME, 'has no "key"'),
        ({}, TIME, 'has no "key"'),
        ({"key": "b", "createdMs": 1}, TIME, "unknown field 'createdMs'"),
        ({"key": 7}, TIME, "non-empty string"),
        ({"key": "b", "txid": str(txid_for("b", CREATED_MS))}, TIME, "cannot be combined"),
    ],
)
def test_invalid_last_line_sends_nothing(
    cluster: OneNodeCluster, last: dict[str, Any], options: tuple[str, ...], message: str
) -> None:
    result = submit([PAY | {"key": "a", "created_ms": CREATED_MS}, PAY | last], "--many", *options)
    assert result.exit_code == 2
    assert message in result.stderr
    assert not cluster.client().status(txid_for("a", CREATED_MS), timeout=60).final


def test_key_alone_returns_the_results_and_another_time_is_refused(cluster: OneNodeCluster) -> None:
    first, repeat = (submit([PAY], "--key", "a", "--results", "--wait=completed", "-o", "json") for _ in range(2))
    assert first.stdout == repeat.stdout
    assert json.loads(first.stdout).items() >= {"outstanding": [], "results": {"bank": None}}.items()
    other = submit([PAY], "--key", "a", *TIME)
    assert (other.exit_code, "was first used with" in other.output) == (2, True)

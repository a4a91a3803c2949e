"""`raftcoord outbox`: its output and its errors."""

import json
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from raftcoord.config import Address
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.outbox import put
from raftcoord.processes.local_cluster import write_local_config
from raftcoord.types import Branch
from raftcoord_cli.main import main
from tests.support.ports import CLOSED_PORT


@pytest.fixture(autouse=True)
def _here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory with a cluster.yaml that names one database."""
    (tmp_path / "shop.db").touch()
    config = write_local_config(tmp_path, nodes=1)
    resources = (ResourceConfig(Branch("ledger"), "sqlite:///shop.db"),)
    (tmp_path / "cluster.yaml").write_text(replace(config, resources=resources, allow_remote=True).to_yaml())
    monkeypatch.chdir(tmp_path)


def run(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["outbox", *arguments], prog_name="raftcoord")


def test_waiting_messages_are_listed() -> None:
    without = run("ls", "ledger")
    assert (without.exit_code, "create it with `raftcoord outbox init ledger`" in without.output) == (2, True)
    assert run("init", "ledger").output == "ledger: the outbox tables are ready\n"
    assert run("ls", "ledger").output == "nothing waits\n"
    with closing(sqlite3.connect("shop.db")) as connection:
        for number in range(3):
            put(connection, "orders", "alice", number)
        connection.commit()
    assert run("ls", "ledger").output.startswith("orders: 3 messages, the oldest waiting for ")
    (topic,) = json.loads(run("ls", "ledger", "-o", "json").output)["topics"]
    assert (topic["topic"], topic["messages"]) == ("orders", 3)


@pytest.mark.parametrize(
    ("arguments", "why"),
    [
        (["ledger", "--to", "orders"], "--to orders: expected TOPIC=URL"),
        (["ledger", "--to", "orders=ftp://x"], "a target must begin with http://"),
        (["ledger", "--to", "orders=http://HERE", "--to", "orders=http://HERE/2"], "already has a target"),
        (["ledger", "--to", "Orders=http://HERE"], "topic 'Orders' is not a name"),
        (["ledger", "--to", "orders=http://HERE", "--header", "Bearer x"], "expected NAME:VALUE"),
        (["ledger", "--to", "orders=http://HERE", "--header", "news=A:1"], "does not match any webhook"),
        (["ledger", "--to", "orders=redis://HERE", "--header", "A:1"], "does not match any webhook"),
        (["ledger", "--to", "orders=http://HERE", "--header", "A:1", "--header", "a:2"], "this header is already"),
        (["ledger", "--to", "orders=http://HERE", "--header", "A:1\nB:2"], "on one line"),
        (["ledger", "--to", "orders=http://HERE", "--header", "Webhook-Id:1"], "sets the header Webhook-Id itself"),
        (["ledger", "--to", "orders=ftp://HERE", "--timeout", "5"], "--timeout has no effect"),
        (["ledge", "--to", "orders=http://HERE"], "ledge"),
        (["ledger", "--to", "orders=amqp://a:${NO_SUCH_NAME}@HERE/"], "environment variable NO_SUCH_NAME is not set"),
    ],
)
def test_invalid_relay_options_are_rejected(arguments: list[str], why: str) -> None:
    result = run("run", *(each.replace("HERE", f"127.0.0.1:{CLOSED_PORT}") for each in arguments))
    assert result.exit_code == 2, result.output
    assert why in result.output


def test_remote_webhook_requires_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Address, "loopback", property(lambda _: False))
    result = run("run", "ledger", "--to", f"orders=http://127.0.0.1:{CLOSED_PORT}")
    assert (result.exit_code, "there is no secret to sign requests with" in result.output) == (2, True)


@pytest.mark.parametrize(
    "targets",
    [
        ["redis://:hunter2@127.0.0.1/0"],
        ["shop:hunter2@127.0.0.1/hooks"],
        ["shop:hunter2=x@127.0.0.1/hooks"],
        ["redis://:hunter2@127.0.0.1/0?protocol=3"],
        ["orders=ftp://shop:hunter2@127.0.0.1"],
        ["orders=redis://:hunter2@127.0.0.1/0", "orders=redis://:hunter2@127.0.0.1/1"],
        ["orders=https://shop:hunter2@127.0.0.1/hooks"],
        ["orders=https://shop:hunter2/3@127.0.0.1/hooks"],
    ],
)
def test_errors_do_not_reveal_passwords(targets: list[str]) -> None:
    result = run("run", "ledger", *(each for target in targets for each in ("--to", target)))
    assert result.exit_code == 2, result.output
    assert "hunter" not in result.output

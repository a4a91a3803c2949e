"""The keys, jobs, prepared branches and messages that each commit has left in an application's databases.

All tests of one commit share a node, which runs on that commit's ledger.
"""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from decimal import Decimal
from pathlib import Path

import pytest

from raftcoord import Client, KeyReused, TxId
from raftcoord.outbox import OutboxMessage, OutboxRelay, is_new
from tests.stored_data.databases import load_database, query, shift_times
from tests.stored_data.programs import shop
from tests.stored_data.programs.resources import connect
from tests.stored_data.recordings import (
    DATABASES,
    FRAMEWORKS,
    add_resources,
    list_cases,
    read_expected,
    running_node,
    unpack,
)
from tests.support.configs import write_config
from tests.support.paths import program_environment
from tests.support.shell import Shell

pytestmark = [pytest.mark.cluster, pytest.mark.slow("the first test of each commit starts a node")]


@pytest.fixture(scope="module")
def directory(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The commit's unpacked work, with a running node."""
    directory = tmp_path_factory.mktemp(commit)
    unpack("work", commit, directory)
    config = write_config(directory, http=False)
    with running_node(config):
        with Client.from_config(config) as client:
            client.status(TxId.new(), timeout=60)  # waits for a leader
        yield directory


@pytest.mark.parametrize("kind", DATABASES)
@pytest.mark.parametrize("commit", list_cases("homes"), scope="module")
def test_keys_replay_and_jobs_run_once(
    commit: str, kind: str, directory: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    recorded = {(function, order): key for function, order, key, _ in read_expected(commit)["homes"][kind]}
    url = load_database(request, directory / "homes", kind)
    shift_times(url, read_expected(commit)["recorded_ms"])
    config = add_resources(directory, {f"home-{kind}": url})
    monkeypatch.setattr(shop, "PROVIDER", provider := shop.Provider())

    with shop.open_client(config) as client:
        for order in ("mail-failed", "mail-pending"):
            assert repr(shop.buy(client, config, order)) == repr(shop.Payment(order, shop.AMOUNT))
            with pytest.raises(KeyReused):
                shop.buy(client, config, order, Decimal("9.51"))
        assert provider.calls == []
        assert shop.run_jobs(client) == []
        assert shop.run_jobs(client) == []

    assert sorted((function, order) for function, order, _, _ in provider.calls) == [
        ("charge", "killed"),  # its result was never stored, and the undo needs it
        ("mail", "mail-failed"),
        ("mail", "mail-pending"),
        ("refund", "killed"),
        ("refund", "refund-failed"),
    ]
    for function, order, key, payment in provider.calls:
        assert payment == repr(shop.Payment(order, shop.AMOUNT))
        assert key == recorded.get((function, order), key), "a repeated call must have the same idempotency key"


@pytest.mark.parametrize("framework", FRAMEWORKS)
@pytest.mark.parametrize("commit", list_cases("responses"), scope="module")
def test_response_replays_without_running_the_view(commit: str, framework: str, directory: Path) -> None:
    recorded = read_expected(commit)["responses"][framework]
    assert (recorded["has_run"], recorded["response"][0]) == (True, 201)
    url = f"sqlite:///{directory}/{framework}/sqlite.db"
    shift_times(url, read_expected(commit)["recorded_ms"])
    config = add_resources(directory, {framework: url})
    code = f"import sys; from tests.stored_data.programs.{framework}_shop import main; main(sys.argv[1])"
    command = [sys.executable, "-c", code, str(config.path)]
    output = subprocess.check_output(command, cwd=directory, env=program_environment(), timeout=120)
    assert json.loads(output) == {"has_run": False, "response": recorded["response"]}


class Consumer:
    """An adapter that stops its relay after the second message."""

    def __init__(self) -> None:
        self.messages: list[OutboxMessage] = []
        self.stop = threading.Event()

    def send(self, message: OutboxMessage) -> None:
        self.messages.append(message)
        if len(self.messages) == 2:
            self.stop.set()

    def close(self) -> None:
        pass


def relay_messages(url: str) -> list[OutboxMessage]:
    consumer = Consumer()
    timeout = threading.Timer(60, consumer.stop.set)
    timeout.start()
    try:
        OutboxRelay(url, "orders", consumer).run(consumer.stop)
    finally:
        timeout.cancel()
    return consumer.messages


@pytest.mark.parametrize("kind", DATABASES)
@pytest.mark.parametrize("commit", list_cases("accounts"), scope="module")
def test_interrupted_commit_is_finished_and_its_messages_are_sent(
    commit: str, kind: str, directory: Path, request: pytest.FixtureRequest
) -> None:
    url = load_database(request, directory / "resources", kind, has_branch=True)
    config = add_resources(directory, {kind: url})
    assert query(url, "SELECT * FROM orders") == [(1, "Zoë")]

    for _ in range(2):
        ended = Shell(config).run("resolver", "run", "--once")
        assert ended.code == 0, ended
    assert query(url, "SELECT * FROM orders ORDER BY number") == [(1, "Zoë"), (2, "Zoë")]
    with Client.from_config(config) as client:
        assert client.admin.damages().total == 0
        assert not [row for row in client.admin.transactions("open") if kind in row["outstanding"]]

    if outbox := read_expected(commit).get("outbox"):
        messages = relay_messages(url)
        sent = [(each.key, json.loads(each.body)) for each in messages]
        assert sorted(sent) == [("order-1", {"number": 1}), ("order-2", {"number": 2})]
        if outbox["has_inbox"]:
            with closing(connect(url)) as connection:
                assert [each.key for each in messages if is_new(connection, "mail", each.id)] == ["order-2"]

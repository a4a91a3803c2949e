"""`raftcoord txn show` for a transaction that is still running."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftcoord import Client, TxId, txid_for
from raftcoord.config import Config
from tests.steps.seats import serve_seats
from tests.support.shell import Shell
from tests.support.until import until

pytestmark = pytest.mark.cluster


@pytest.fixture
def hall(config: Config, client: Client, tmp_path: Path) -> Iterator[str]:
    """The name of a connected participant. Without one, the submit would abort before it waits for its lock."""
    with ExitStack() as stack:
        name = serve_seats(stack, config, tmp_path).hall
        yield name
        until(lambda: not any(name in row["outstanding"] for row in client.admin.transactions("open")))
    until(lambda: client.admin.forget_participant(name, "test"), "the shared cluster forgets the participant")


def test_running_transaction_shows_progress_and_no_decision(config: Config, client: Client, hall: str) -> None:
    txid = TxId.new()
    with ThreadPoolExecutor(1) as thread, client.lock("shown-seat"):
        thread.submit(client.submit, {hall: "matinee"}, txid=txid, locks=["shown-seat"], timeout=60)
        try:
            until(lambda: "-seat" in client.admin.show(txid)["running"]["waits_for"], "the submit waits for the lock")
            shown = Shell(config).run("txn", "show", str(txid)).stdout
            explained = Shell(config).run("txn", "why", str(txid)).stdout
        finally:
            client.resolve(txid)
    fields = {line[:12].strip(): line[14:] for line in shown.splitlines()}
    assert fields["state"] == "UNDECIDED"
    assert fields["decided"] == "not yet"
    assert fields["running"] == "new"
    assert "shown-seat" in fields["waits for"]
    assert "and waits for its locks (shown-seat is held by" in explained
    assert "{" not in shown
    assert "already decided" not in shown


def test_key_of_running_first_attempt_is_not_reported_as_unknown(config: Config, client: Client, hall: str) -> None:
    created_ms = TxId.new().ms
    txid = txid_for("running", created_ms)
    command = ("txn", "show", "--key", "running", "--created-ms", str(created_ms))
    for _ in range(2):  # the lookup itself must not count as an attempt
        assert "No attempt is recorded" in Shell(config).run(*command).stdout
    with ThreadPoolExecutor(1) as thread, client.lock("keyed-seat"):
        thread.submit(client.submit, {hall: "matinee"}, txid=txid, locks=["keyed-seat"], timeout=60)
        try:
            until(lambda: "-seat" in client.admin.show(txid)["running"]["waits_for"], "the submit waits for the lock")
            shown = Shell(config).run(*command)
        finally:
            client.resolve(txid)
    assert str(txid) in shown.stdout
    assert "No attempt is recorded" not in shown.stdout

"""Two clusters pay from one bank into one ledger, while the participants and a node are killed."""

import os
import sqlite3
import subprocess
import sys
import threading
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Clusters, RaftcoordError
from raftcoord.config import Config
from raftcoord.participants.database import DatabaseParticipant
from raftcoord.participants.serve import serve
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.support.until import until

OPENING = 100_000
NAMES = ("east", "west")
PAYERS = ("ann", "bob", "cem", "dan")
"""Accounts that pay through both clusters."""
ONLY_EAST = "eve"
"""Pays through east, so a branch of west never locks this account."""


class Ledger(DatabaseParticipant):
    """An entry for each payment; 0 until it is committed."""

    schema = ("CREATE TABLE IF NOT EXISTS entries (payment TEXT PRIMARY KEY, cents INTEGER)",)

    def reserve(self, connection: Any, payload: Any) -> None:
        connection.execute("INSERT INTO entries VALUES (?, 0)", [payload["payment"]])

    def confirm(self, connection: Any, payload: Any) -> None:
        connection.execute(
            "UPDATE entries SET cents = cents + ? WHERE payment = ?", [payload["cents"], payload["payment"]]
        )

    def cancel(self, connection: Any, payload: Any) -> None:
        connection.execute("DELETE FROM entries WHERE payment = ?", [payload["payment"]])


def serve_ledger() -> None:
    """Run the ledger participant for the clusters given as arguments."""
    serve(Ledger("ledger", "sqlite:///ledger.db"), "ledger", [Config.load(path) for path in sys.argv[1:]])


class Process:
    """A participant that serves both clusters, and can be killed and started again."""

    def __init__(self, directory: Path, *command: str) -> None:
        self._directory = directory
        self._command = [sys.executable, *command]
        self.start()

    def start(self, clusters: int = len(NAMES)) -> None:
        """Start the participant, and wait until the given number of clusters have accepted it."""
        self._running = subprocess.Popen(
            self._command,
            cwd=self._directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        )
        assert self._running.stdout is not None
        for _ in range(clusters):
            assert self._running.stdout.readline().endswith(b" ready\n")

    def kill(self) -> None:
        self._running.kill()
        self._running.communicate()


@pytest.fixture
def running(tmp_path: Path) -> Iterator[list[LocalCluster]]:
    """Two clusters of one node each."""
    clusters: list[LocalCluster] = []
    try:
        for name in NAMES:
            (tmp_path / name).mkdir()
            clusters.append(LocalCluster(write_local_config(tmp_path / name, nodes=1, cluster=name), throwaway=True))
            clusters[-1].start_all()
        yield clusters
    finally:
        for cluster in clusters:
            cluster.stop_all()


def one_cent(payer: str, payment: str) -> dict[str, Any]:
    """Return the payloads of a payment."""
    return {
        "bank": [{"op": "add", "key": payer, "amount": -1, "min": 0}],
        "ledger": {"payment": payment, "cents": 1},
    }


def pay(clusters: Clusters, payer: str, stop: threading.Event, outcomes: Counter[str]) -> None:
    """Pay one cent at a time until ``stop``, each payment through the cluster of its name."""
    count = 0
    while not stop.is_set():
        count += 1
        payment = f"{payer}-{count}"
        with suppress(RaftcoordError):
            outcome = clusters.for_key(payment).submit(one_cent(payer, payment), timeout=5)
            outcomes[f"{clusters.name_for(payment)} {outcome.committed}"] += 1


def is_paid_in_east(clusters: Clusters) -> bool:
    """Return whether east commits a new payment from the account that only east uses."""
    return clusters.named("east").submit(one_cent(ONLY_EAST, uuid.uuid4().hex), timeout=5).committed


@pytest.mark.cluster
@pytest.mark.slow("participants and a node are killed and started again, under load")
def test_payments_in_both_clusters_are_atomic(running: list[LocalCluster], tmp_path: Path) -> None:
    files = [str(cluster.config.path) for cluster in running]
    options = [word for file in files for word in ("--config", file)]
    accounts = [word for payer in (*PAYERS, ONLY_EAST) for word in ("--open", f"{payer}={OPENING}")]
    bank_command = ("-m", "raftcoord.participants.sqlite", "--name", "bank", "--db", "bank.db", *options, *accounts)
    ledger_command = ("-c", f"from {__name__} import serve_ledger; serve_ledger()", *files)
    bank, ledger = Process(tmp_path, *bank_command), Process(tmp_path, *ledger_command)
    stop, outcomes = threading.Event(), Counter[str]()
    try:
        with Clusters(files) as clusters:
            payers = [threading.Thread(target=pay, args=(clusters, payer, stop, outcomes)) for payer in PAYERS]
            for payer in payers:
                payer.start()

            def are_paid() -> None:
                """Wait until both clusters have committed some more payments."""
                before = Counter(outcomes)
                until(lambda: all(outcomes[f"{name} True"] > before[f"{name} True"] + 10 for name in NAMES), "payments")

            try:
                for process in (bank, ledger, bank):
                    are_paid()
                    process.kill()
                    process.start()
                are_paid()
                running[1].kill("n1")
                bank.kill()
                bank.start(clusters=1)
                # The payers may all be waiting now: for west, or for an account that a branch of west has locked.
                for _ in range(3):
                    until(lambda: is_paid_in_east(clusters), "a payment while the other cluster is down")
                running[1].start("n1")
                are_paid()
            finally:
                stop.set()
                for payer in payers:
                    payer.join()
            for name in NAMES:
                until(lambda name=name: not clusters.named(name).admin.transactions("open"), f"{name} is done")  # type: ignore[misc]
    finally:
        bank.kill()
        ledger.kill()
    with closing(sqlite3.connect(tmp_path / "bank.db")) as database:
        ((left,),) = database.execute("SELECT sum(amount) FROM accounts")
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as database:
        entries = [cents for (cents,) in database.execute("SELECT cents FROM entries")]
    assert set(entries) == {1}
    assert left + len(entries) == (len(PAYERS) + 1) * OPENING
    assert len(entries) >= sum(outcomes[f"{name} True"] for name in NAMES) + 3

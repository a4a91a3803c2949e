"""A node and two banks. Two processes serve alice from the replicated database, and bob runs here, on SQLite."""

import itertools
import json
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from click.testing import CliRunner

from raftcoord import Outcome, RaftcoordError, TxId, testing
from raftcoord_cli.main import main
from tests.judges.participants.replicated import bank
from tests.judges.participants.replicated.topologies import Name, Topology, create_bank, make_url, query
from tests.support.until import until

INSTANCES: Final = 2
CALLERS: Final = 8
COUNT_PREPARED: Final = "SELECT count(*) FROM raftcoord_branches WHERE state = 'prepared'"


@dataclass(frozen=True)
class Settings:
    threads: int = 8
    """Of both instances together."""
    absence_s: float = 45.0
    """How long a lost standby is down."""
    outcome_timeout_s: float = 10.0
    """It is lower than the default, so that the participant gives up several commits during a short absence."""
    pause_s: float = 0.1
    """How long a caller waits between orders."""


@dataclass
class Order:
    number: int
    txid: TxId
    parts: dict[str, bank.Part]
    began: float
    outcome: Outcome | None = None
    """None while the order runs, and if the caller has received an exception."""


class GatedBank(bank.Bank):
    """Votes only while its gate is open."""

    gate: threading.Event

    def reserve(self, db: Any, part: bank.Part) -> None:
        self.gate.wait()
        super().reserve(db, part)


class Site:
    """Everything that it starts is stopped by ``stack``."""

    def __init__(self, stack: ExitStack, topology: Topology, way: str, settings: Settings) -> None:
        self.stack = stack
        self.topology = topology
        self.settings = settings
        self.writer = topology.primary
        """The server that has alice's current data."""
        self.name = Name(self.writer)
        stack.callback(self.name.close)
        self.orders: list[Order] = []
        self.accounts = bank.ACCOUNTS
        """How many accounts the new orders use."""
        self.work_s = 0.0
        """How long alice's ``reserve`` takes after its last statement."""
        self._way = way
        self._numbers = itertools.count()
        self._instances: list[subprocess.Popen[bytes]] = []
        self._directory = Path(stack.enter_context(TemporaryDirectory()))
        self._log = self._directory / "alice.log"
        self._log.touch()

        create_bank(self.writer)
        query(self.alice_url, bank.OPEN_ACCOUNTS)
        self.bob_url = f"sqlite:///{self._directory}/bob.db?mode=rwc"
        query(self.bob_url, *bank.TABLES, bank.OPEN_ACCOUNTS)
        self._bob = GatedBank("bob", self.bob_url)
        stack.callback(self._bob.close)
        self._bob.gate = threading.Event()
        self._bob.gate.set()
        self._cluster = stack.enter_context(testing.cluster())
        self._cluster.serve(self._bob, "bob")
        self._client = self._cluster.client()
        stack.callback(self.stop_alice)

    @property
    def alice_url(self) -> str:
        return make_url(self.writer)

    def read_log(self) -> str:
        """Return the output of all of alice's instances."""
        return self._log.read_text(errors="replace")

    def start_alice(self, url: str) -> None:
        ready = "participant alice ready"
        expected = self.read_log().count(ready) + INSTANCES
        options = [self._way, str(self.settings.threads // INSTANCES), str(self.settings.outcome_timeout_s)]
        # The instances import the same raftcoord as this process, which can be an earlier release.
        variables = {"PYTHONPATH": os.pathsep.join(sys.path), "RAFTCOORD_CONFIG": str(self._cluster.config.path)}
        with self._log.open("ab") as log:
            for _ in range(INSTANCES):
                command = [sys.executable, "-m", bank.__name__, url, *options]
                self._instances.append(
                    subprocess.Popen(command, cwd=self._directory, env=os.environ | variables, stdout=log, stderr=log)
                )
        until(lambda: self.read_log().count(ready) == expected, "alice's start")

    def stop_alice(self) -> None:
        while self._instances:
            instance = self._instances.pop()
            instance.kill()
            instance.wait()

    @contextmanager
    def sending_orders(self) -> Iterator[None]:
        stopping = threading.Event()

        def call() -> None:
            while not stopping.wait(self.settings.pause_s):
                self._send_order()

        with ThreadPoolExecutor(CALLERS) as threads:
            callers = [threads.submit(call) for _ in range(CALLERS)]
            try:
                yield
            finally:
                stopping.set()
        for caller in callers:
            caller.result()

    def _send_order(self) -> None:
        """Submit a transfer. alice refuses every tenth, and bob every fifth."""
        number = next(self._numbers)
        chance = random.Random(number)
        cents = chance.choice((-1, 1)) * chance.randint(1, 999)
        common = {"number": number, "account": chance.randrange(self.accounts)}
        parts: dict[str, bank.Part] = {
            "alice": {**common, "cents": cents, "is_refused": number % 10 == 0, "work_s": self.work_s},
            "bob": {**common, "cents": -cents, "is_refused": number % 5 == 1, "work_s": 0},
        }
        order = Order(number, TxId.new(), parts, time.monotonic())
        self.orders.append(order)
        try:
            order.outcome = self._client.submit(parts, txid=order.txid, timeout=15)
        except RaftcoordError:
            order.outcome = None

    def wait_for_commits(self, count: int) -> None:
        """Wait until ``count`` orders that begin after this call have committed."""
        first = len(self.orders)
        until(lambda: sum(bool(order.outcome) for order in self.orders[first:]) >= count, f"{count} new commits", 60)

    @contextmanager
    def holding_orders(self) -> Iterator[None]:
        """During the block, alice has prepared orders that wait for bob's vote. Some will commit, and some abort."""
        self._bob.gate.clear()
        first = len(self.orders)

        def is_held() -> bool:
            prepared = query(self.alice_url, "SELECT txid FROM raftcoord_branches WHERE state = 'prepared'")
            waiting = [order for order in self.orders if order.outcome is None and (str(order.txid),) in prepared]
            return len(waiting) >= CALLERS - 2 and len(self.orders) > first

        try:
            until(is_held, "alice's votes")
            yield
        finally:
            self._bob.gate.set()

    def settle(self) -> None:
        """Wait until both banks have applied every outcome."""
        urls = (self.alice_url, self.bob_url)
        until(lambda: all(query(url, COUNT_PREPARED) == [(0,)] for url in urls), "the end of all branches", 60)

    def run(self, *arguments: str) -> str:
        """Run an operator's command, and return its output."""
        done = CliRunner().invoke(main, [*arguments, "-c", str(self._cluster.config.path)], catch_exceptions=False)
        return done.stdout

    def audit(self) -> list[dict[str, Any]]:
        """Return the branches that ``doctor --audit`` lists, and that need attention.

        An abort that has not yet reached a bank is listed too, but matters only for a RemoteStep.
        """
        banks = (f"--participant=alice={self.alice_url}", f"--participant=bob={self.bob_url.partition('?')[0]}")
        *branches, _summary = map(json.loads, self.run("doctor", "--audit", *banks, "-o", "json").splitlines())
        return [branch for branch in branches if (branch["shown"], branch["ledger"]) != ("no record", "ABORTED")]

    def list_damage(self) -> list[str]:
        """Return the txids whose damage is not acknowledged."""
        damages = json.loads(self.run("txn", "ls", "--heuristic", "-o", "json"))["damages"]
        return [damage["txid"] for damage in damages if not damage["acknowledged_by"]]

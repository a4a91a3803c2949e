"""The participant of "Deploy a cluster and participants" keeps the money exact, on PostgreSQL and on SQLite."""

import random
import re
import subprocess
import sys
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest

from raftcoord import Client, Outcome, testing
from raftcoord.processes.ports import find_free_ports
from raftcoord.tools.database_servers import DatabaseServer
from tests.participants.manual.transfers import query
from tests.support.pages import block
from tests.support.paths import ROOT, program_environment
from tests.support.until import until

pytestmark = pytest.mark.cluster

BANK = (ROOT / "docs/examples/bank.py").read_text()
NAMES = ("alice", "bob")
BALANCES = "SELECT cents FROM account ORDER BY id"


class Banks:
    """Runs instances of bank.py on a test cluster."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self._stack = stack
        self._directory = directory
        self._cluster = stack.enter_context(testing.cluster())
        self.client: Client = self._cluster.client()

    def start(self, program: str, urls: dict[str, str], instances: int = 1) -> None:
        """Start all instances at once, and wait until they are ready."""
        (self._directory / "bank.py").write_text(program)
        names = list(urls) * instances
        started = []
        for name, port in zip(names, find_free_ports(len(names)), strict=True):
            settings = {"RAFTCOORD_URL": f"raftcoord://{self._cluster.addresses[0]}", "DATABASE_URL": urls[name]}
            command = [sys.executable, "bank.py", name, f"127.0.0.1:{port}"]
            process = subprocess.Popen(
                command, cwd=self._directory, env=program_environment() | settings, stdout=subprocess.PIPE, text=True
            )
            self._stack.enter_context(process)
            self._stack.callback(process.kill)
            started.append(process)
        for process in started:
            assert process.stdout is not None
            assert "ready" in process.stdout.readline()

    def pay(self, cents: int, from_account: int = 1, to_account: int = 1) -> Outcome:
        payloads = {"alice": {"account": from_account, "cents": -cents}, "bob": {"account": to_account, "cents": cents}}
        return self.client.submit(payloads, timeout=30, wait="completed")


@pytest.fixture
def banks(tmp_path: Path) -> Iterator[Banks]:
    with ExitStack() as stack:
        yield Banks(stack, tmp_path)


@pytest.fixture
def urls(postgresql: DatabaseServer) -> dict[str, str]:
    return {name: postgresql.create_database(f"{name}_{uuid.uuid4().hex}") for name in NAMES}


def read_balances(urls: dict[str, str]) -> list[list[int]]:
    return [query(url, BALANCES) for url in urls.values()]


def apply_diff(program: str, diff: str) -> str:
    """Remove each line that has a minus, and put the added lines that follow it in its place."""
    for removed, added in re.findall(r"^-(.*\n)((?:\+.*\n)*)", diff, re.M):
        assert removed in program
        program = program.replace(removed, re.sub(r"(?m)^\+", "", added))
    return program


def test_sqlite_advice_commits_and_refuses(banks: Banks, tmp_path: Path) -> None:
    program = apply_diff(BANK, block("diff bank.py on sqlite"))
    url = block("sh alice.env on sqlite").strip().removeprefix("DATABASE_URL=")
    urls = {name: url.replace("/srv/raftcoord/alice", str(tmp_path / name)) for name in NAMES}
    banks.start(program, urls)

    assert banks.pay(300).committed
    assert banks.pay(701).reason == "insufficient funds"
    assert banks.pay(1, to_account=3).reason == "no such account"
    until(lambda: read_balances(urls) == [[700, 1000], [1300, 1000]], "only the first payment is applied")


@pytest.mark.slow("it starts six instances, and submits 364 payments")
def test_two_instances_keep_exact_sums_and_do_not_overdraw(banks: Banks, urls: dict[str, str]) -> None:
    banks.start(BANK, urls, instances=2)
    with ThreadPoolExecutor(32) as pool:
        outcomes = list(pool.map(banks.pay, [70] * 64))
        assert sum(each.committed for each in outcomes) == 1000 // 70
        assert {each.reason for each in outcomes if not each.committed} == {"insufficient funds"}

        rng = random.Random(1)
        payments = [(rng.randint(-900, 900), rng.randint(1, 2), rng.randint(1, 3)) for _ in range(300)]
        outcomes = list(pool.map(lambda payment: banks.pay(*payment), payments))

    assert {each.reason for each in outcomes if not each.committed} == {"insufficient funds", "no such account"}
    alice, bob = [20, 1000], [1980, 1000]
    for (cents, from_account, to_account), outcome in zip(payments, outcomes, strict=True):
        if outcome.committed:
            alice[from_account - 1] -= cents
            bob[to_account - 1] += cents
    assert min(*alice, *bob) >= 0
    until(lambda: read_balances(urls) == [alice, bob], "the balances match the committed payments")

    banks.start(BANK, urls)
    assert read_balances(urls) == [alice, bob]  # a later start does not reset the sample accounts


def test_locked_account_does_not_delay_another(banks: Banks, urls: dict[str, str]) -> None:
    banks.start(BANK, urls)
    waiting = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    with ThreadPoolExecutor(7) as pool, psycopg.connect(urls["alice"]) as blocker:
        blocker.execute("SELECT FROM account WHERE id = 1 FOR UPDATE")
        blocked = [pool.submit(banks.pay, 100) for _ in range(7)]
        until(lambda: len(query(urls["alice"], waiting)) == 7, "seven threads wait for the row")
        assert banks.pay(5, from_account=2, to_account=2).committed
    assert all(each.result().committed for each in blocked)
    assert read_balances(urls) == [[300, 995], [1700, 1005]]

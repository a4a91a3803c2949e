"""The instance that voted finishes the branch, so a graceful deploy that adds a fee keeps the money exact."""

import itertools
import signal
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Client, RaftcoordError, TxId, Vote
from raftcoord._internal.env import wall_ms
from raftcoord.api.reports.leader import find_leader
from raftcoord.participants.interface import Participant, Prepare, Reply, Request
from raftcoord.participants.serve import serve_in_thread
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from tests.judges.releases.commits import PREVIOUS_RELEASE
from tests.judges.releases.sources import unpack
from tests.participants.worker import fee_wallets
from tests.support.paths import ROOT, program_environment
from tests.support.shell import PROGRAM
from tests.support.until import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow("starts nodes and several instances")]

PLAIN, FEE = 0, 10
WAITS = "waits up to 20 s"
GAVE_UP = "stops before the outcome"


class Stock(Participant):
    """Keeps the wallet's branches open. It votes after the payload's ``ms``, and only while ``is_open`` is set."""

    def __init__(self) -> None:
        self.is_open = True
        self._waiting: list[tuple[Prepare, int]] = []

    def identity(self) -> str:
        return "cd" * 16

    def join(self, cluster: str) -> None:
        pass

    def prepare(self, txid: TxId, payload: Any) -> Vote:
        return Vote.no("sold out") if payload["refuse"] else Vote.yes()

    def commit(self, txid: TxId) -> None:
        pass

    def abort(self, txid: TxId) -> None:
        pass

    def prepared(self) -> Collection[TxId]:
        return ()

    def run(self, batch: Sequence[Any]) -> Sequence[tuple[Request, Reply]]:
        now_ms = wall_ms()
        waiting = self._waiting + [(each, now_ms + each.payload["ms"]) for each in batch if isinstance(each, Prepare)]
        self._waiting = [(each, due_ms) for each, due_ms in waiting if not self.is_open or due_ms > now_ms]
        due = [each for each, due_ms in waiting if self.is_open and due_ms <= now_ms]
        return super().run([*due, *(each for each in batch if not isinstance(each, Prepare))])

    def due_ms(self) -> int | None:
        return wall_ms() + 20 if self._waiting else None


class Instance(subprocess.Popen[bytes]):
    log: Path

    def wait_for_log(self, text: str) -> None:
        until(lambda: self.poll() is not None or text in self.log.read_text(), f"{text!r} in {self.log}")
        assert text in self.log.read_text()

    def wait_for_clean_exit(self) -> None:
        assert self.wait(60) == 0
        assert GAVE_UP not in self.log.read_text()


class Shop:
    """A cluster with the stock, and the wallet's instances."""

    def __init__(self, stack: ExitStack, directory: Path, nodes: int) -> None:
        self.directory = directory
        self._stack = stack
        self._numbers = itertools.count()
        with closing(sqlite3.connect(directory / fee_wallets.FILE)) as db:
            db.execute("PRAGMA journal_mode = WAL")
            for statement in fee_wallets.SCHEMA:
                db.execute(statement)
        self.config = write_local_config(directory, nodes)
        self.cluster = LocalCluster(self.config, throwaway=True)
        self.pool = stack.enter_context(ThreadPoolExecutor(16))
        stack.callback(self.cluster.stop_all)
        self.cluster.start_all()
        self.client = stack.enter_context(Client.from_config(self.config))
        self.stock = Stock()
        stack.callback(serve_in_thread(self.stock, "stock", self.config))
        stack.callback(setattr, self.stock, "is_open", True)
        self.wait_for_connections("stock")

    def start(self, fee: int, kind: str = "sql", runner: str = "serve", source: Path = ROOT) -> Instance:
        command = [sys.executable, "-m", fee_wallets.__name__, kind, runner]
        if runner == "worker":
            factory = f"{fee_wallets.__name__}:{fee_wallets.KINDS[kind].__name__}"
            command = [*PROGRAM, "worker", "--participant", f"wallet={factory}"]
        environment = program_environment() | {"FEE": str(fee), "RAFTCOORD_CONFIG": str(self.config.path)}
        environment["PYTHONPATH"] = f"{source}:{environment['PYTHONPATH']}"
        log = self.directory / f"wallet.{next(self._numbers)}.log"
        with log.open("w") as output:
            instance = Instance(command, cwd=self.directory, env=environment, stdout=output, stderr=output)
        instance.log = log
        self._stack.enter_context(instance)
        self._stack.callback(instance.kill)
        instance.wait_for_log("participant wallet ready")
        return instance

    def wait_for_connections(self, name: str) -> None:
        until(lambda: all(name in status["participants"] for status in self.client.admin.nodes().values()))

    def order(self, method: str = "submit", *, ms: int = 0, refuse: bool = False, timeout: float = 60) -> bool:
        payloads = {"wallet": f"order {next(self._numbers)}", "stock": {"ms": ms, "refuse": refuse}}
        if method != "call":
            return bool(getattr(self.client, method)(payloads, timeout=timeout))
        with self.client.transaction(timeout=timeout) as tx:
            for name, payload in payloads.items():
                tx.call(name, payload)
        return True

    def open_orders(self, count: int, method: str = "submit", **options: Any) -> list[Future[bool]]:
        """Start orders that stay open until ``stock.is_open`` is set, and wait until the wallet has reserved them."""
        self.stock.is_open = False
        reserved = self.count("reserve")
        orders = [self.pool.submit(self.order, method, **options) for _ in range(count)]
        until(lambda: self.count("reserve") == reserved + count)
        return orders

    @contextmanager
    def load(self) -> Iterator[list[Exception]]:
        """Send every kind of order, fast and slow, during the block. Yields the errors."""
        errors: list[Exception] = []
        is_over = threading.Event()

        def buy(method: str, ms: int, refuse: bool) -> None:
            while not is_over.is_set():
                try:
                    assert self.order(method, ms=ms, refuse=refuse, timeout=20) != refuse
                except (RaftcoordError, AssertionError) as error:
                    errors.append(error)

        kinds = [(method, ms, False) for method in ("submit", "saga", "call") for ms in (30, 700, 2_500)]
        buyers = [self.pool.submit(buy, *each) for each in (*kinds, ("submit", 400, True), ("saga", 400, True))]
        try:
            yield errors
        finally:
            is_over.set()
        for buyer in buyers:
            buyer.result()

    def wait_for_orders(self, fee: int) -> None:
        """Wait until the version with ``fee`` has reserved some more orders."""
        before = self.count("reserve", fee)
        until(lambda: self.count("reserve", fee) >= before + 5, f"orders with the fee {fee}", 60)

    def leader(self) -> str:
        return until(lambda: find_leader(self.client.admin.nodes())).name

    def count(self, function: str, fee: int | None = None) -> int:
        rows = self._query("SELECT fee FROM moves WHERE function = ?", function)
        return sum(fee in (None, each) for (each,) in rows)

    def list_inexact_orders(self) -> list[Any]:
        """Wait until every order is finished, and return those whose rows do not add up to zero."""
        until(lambda: not self._query("SELECT name FROM moves GROUP BY name HAVING count(*) != 2"), "the outcomes", 60)
        return self._query("SELECT name, group_concat(function || fee) FROM moves GROUP BY name HAVING sum(cents)")

    def _query(self, sql: str, *parameters: object) -> list[Any]:
        with closing(sqlite3.connect(self.directory / fee_wallets.FILE, timeout=30)) as db:
            return db.execute(sql, parameters).fetchall()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(stack, tmp_path, nodes=1)


@pytest.fixture
def replicated_shop(tmp_path: Path) -> Iterator[Shop]:
    with ExitStack() as stack:
        yield Shop(stack, tmp_path, nodes=3)


@pytest.mark.parametrize("kind", ["sql", "threads", "custom"])
def test_deploy_and_rollback_under_load_are_exact(replicated_shop: Shop, kind: str) -> None:
    shop = replicated_shop
    running = shop.start(PLAIN, kind)
    with shop.load() as errors:
        shop.wait_for_orders(PLAIN)
        for fee in FEE, PLAIN:
            old, running = running, shop.start(fee, kind)
            old.terminate()
            old.wait_for_clean_exit()
            shop.wait_for_orders(fee)
    assert errors == []
    assert shop.list_inexact_orders() == []


@pytest.mark.parametrize(("kind", "fault"), [("sql", "kill"), ("custom", "kill"), ("custom", "pause"), ("sql", "stop")])
def test_deploy_is_exact_through_a_leader_change(replicated_shop: Shop, kind: str, fault: str) -> None:
    shop = replicated_shop
    old = shop.start(PLAIN, kind)
    with shop.load():
        shop.wait_for_orders(PLAIN)
        shop.start(FEE, kind)
        shop.wait_for_orders(FEE)
        leader = shop.leader()
        getattr(shop.cluster, fault)(leader)
        until(lambda: shop.leader() != leader)
        shop.wait_for_orders(PLAIN)
        if fault == "pause":
            shop.cluster.resume(leader)
        old.terminate()
        assert old.wait(60) == 0
    assert shop.list_inexact_orders() == []


def test_deploy_is_exact_through_a_restart_of_the_only_node(shop: Shop) -> None:
    old = shop.start(PLAIN)
    with shop.client.transaction(timeout=60) as tx:
        tx.call("wallet", "open")
        shop.start(FEE)
        old.terminate()
        old.wait_for_log(WAITS)
        shop.cluster.kill("n1")
        shop.cluster.start("n1")
    assert shop.list_inexact_orders() == []
    old.wait_for_clean_exit()


@pytest.mark.parametrize("kind", ["sql", "custom"])
def test_repeated_prepare_leaves_the_branch_to_the_first_voter(replicated_shop: Shop, kind: str) -> None:
    shop = replicated_shop
    old = shop.start(PLAIN, kind)
    shop.stock.is_open = False
    txid, payloads = TxId.new(), {"wallet": "repeated", "stock": {"ms": 0, "refuse": False}}
    with ExitStack() as stack:
        first, second = (
            stack.enter_context(Client.from_addresses([str(node.client)], prefer="any"))
            for node in shop.config.nodes[:2]
        )
        shop.wait_for_connections("wallet")
        submits = [shop.pool.submit(first.submit, payloads, txid=txid, timeout=60)]
        until(lambda: shop.count("reserve"))
        shop.start(FEE, kind)
        old.terminate()
        old.wait_for_log(WAITS)
        submits.append(shop.pool.submit(second.submit, payloads, txid=txid, timeout=60))
        until(lambda: len(shop.stock._waiting) == 2)
        del shop.stock._waiting[0]  # the second node decides
        shop.stock.is_open = True
        assert submits[1].result()
        assert shop.list_inexact_orders() == []
        old.wait_for_clean_exit()
        shop.cluster.kill("n1")  # ends the first submit
        assert submits[0].result()


@pytest.mark.parametrize("runner", ["serve", "thread", "worker"])
def test_stopping_instance_takes_no_votes_and_finishes_its_branches(shop: Shop, runner: str) -> None:
    old = shop.start(PLAIN, runner=runner)
    orders = [*shop.open_orders(2), *shop.open_orders(1, refuse=True)]
    shop.start(FEE)
    old.terminate()
    old.wait_for_log(WAITS)
    orders += shop.open_orders(3)
    shop.stock.is_open = True
    old.wait_for_clean_exit()
    assert [order.result() for order in orders] == [True, True, False, True, True, True]
    assert shop.list_inexact_orders() == []
    assert shop.count("reserve", FEE) == 3


@pytest.mark.parametrize("runner", ["serve", "thread", "worker"])
def test_second_signal_ends_the_wait(shop: Shop, runner: str) -> None:
    old = shop.start(PLAIN, runner=runner)
    shop.open_orders(1)
    shop.start(FEE)
    old.terminate()
    old.wait_for_log(WAITS)
    old.send_signal(signal.SIGINT)
    old.wait(15)
    shop.stock.is_open = True
    until(lambda: shop.count("confirm", FEE))


def test_lone_instance_stops_without_waiting(shop: Shop) -> None:
    lone = shop.start(PLAIN)
    shop.open_orders(1)
    lone.terminate()
    assert lone.wait(15) == 0
    assert WAITS not in lone.log.read_text()


def test_instances_that_stop_together_do_not_wait(shop: Shop) -> None:
    first = shop.start(PLAIN)
    shop.open_orders(1)
    second = shop.start(PLAIN)
    first.terminate()
    first.wait_for_log(WAITS)
    shop.open_orders(1)
    second.terminate()
    assert [first.wait(15), second.wait(15)] == [0, 0]


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_frozen_or_killed_voter_loses_its_branches(shop: Shop, number: signal.Signals) -> None:
    old = shop.start(PLAIN)
    orders = shop.open_orders(3)
    shop.start(FEE)
    old.send_signal(number)
    shop.stock.is_open = True
    assert all(order.result() for order in orders)
    until(lambda: shop.count("confirm", FEE) == 3, seconds=15)


@pytest.mark.parametrize(("kind", "fault"), [("sql", "fail"), ("custom", "outage")])
def test_voter_that_cannot_confirm_loses_its_branches_and_stops(shop: Shop, kind: str, fault: str) -> None:
    old = shop.start(PLAIN, kind)
    shop.open_orders(3)
    shop.start(FEE, kind)
    old.terminate()
    old.wait_for_log(WAITS)
    (shop.directory / f"{fault}.{PLAIN}").touch()
    shop.stock.is_open = True
    until(lambda: shop.count("confirm", FEE) == 3, seconds=15)
    assert old.wait(15) == 0


@pytest.mark.real_start
def test_rollback_to_the_previous_release_is_exact(shop: Shop, tmp_path: Path) -> None:
    (source := tmp_path / "previous").mkdir()
    voter = shop.start(FEE)
    orders = shop.open_orders(3)
    previous = shop.start(PLAIN, source=unpack(PREVIOUS_RELEASE, source))
    voter.terminate()
    voter.wait_for_log(WAITS)
    orders += shop.open_orders(3)
    shop.stock.is_open = True
    assert all(order.result() for order in orders)
    voter.wait_for_clean_exit()
    assert shop.list_inexact_orders() == []
    previous.terminate()
    previous.wait_for_clean_exit()

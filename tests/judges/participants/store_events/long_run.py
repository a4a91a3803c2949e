"""``python -m tests.judges.participants.store_events.long_run`` checks that only a loss stops a participant."""

import itertools
import logging
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any, Final

import click

from raftcoord import RaftcoordError, State, TxId
from raftcoord.databases.database import ServerNotInstalled
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
from tests.judges.participants.store_events import stock
from tests.judges.participants.store_events.site import Instance, Site
from tests.judges.participants.store_events.stores import Amounts
from tests.judges.participants.store_events.topologies import TOPOLOGIES, Topology
from tests.support.until import until

_NAME: Final = "stock"
_CALLERS: Final = 8
_PAUSE_S: Final = 0.05
"""How long a caller waits between orders, so that an outage does not use up thousands of them."""
_WAIT_S: Final = 90.0


class Payment(DatabaseParticipant):
    """Refuses every tenth order, so that the stock cancels reservations too."""

    def reserve(self, db: Any, number: int) -> None:
        if number % 10 == 0:
            raise VoteNo("declined")

    def confirm(self, db: Any, number: int) -> None: ...

    def cancel(self, db: Any, number: int) -> None: ...


def get_amount(number: int) -> int:
    return 1 + number % 5


class LongRun:
    """Three nodes and two instances of the stock. ``stack`` stops them."""

    def __init__(self, stack: ExitStack, topology: Topology, concurrency: int, seed: int) -> None:
        self.faults: Counter[str] = Counter()
        self.committed: set[int] = set()
        self.aborted: set[int] = set()
        self._topology = topology
        self._chance = random.Random(seed)
        self._numbers = itertools.count(1)
        self._stopping = threading.Event()
        self._site = Site(stack, nodes=3)
        payments = f"sqlite:///{self._site.directory}/payment.db"
        stack.callback(serve_in_thread(lambda: Payment("payment", payments), "payment", self._site.config))
        command = [sys.executable, "-m", stock.__name__, topology.url, _NAME, str(concurrency)]
        self.instances = []
        for _ in range(2):
            self.instances.append(Instance(self._site, command))
            stack.callback(self.instances[-1].kill)

    def play(self, orders: int, fault_every: int) -> None:
        """Commit ``orders`` orders, with a fault after each ``fault_every``. Raises AssertionError."""
        faults: dict[str, Callable[[], None]] = {
            "instance kills": self._kill_instances,
            "switchovers": self._topology.switch_over,
            "node kills": self._kill_node,
            "failovers": self._topology.fail_over,
            "server kills": self._topology.kill_server,
        }
        kinds = itertools.cycle(faults)
        with ThreadPoolExecutor(_CALLERS) as threads:
            callers = [threads.submit(self._send_orders) for _ in range(_CALLERS)]
            try:
                self._wait_for_commits(fault_every)
                while len(self.committed) < orders or len(self.faults) < len(faults):
                    kind = next(kinds)
                    faults[kind]()
                    self.faults[kind] += 1
                    self._wait_for_commits(fault_every)
            finally:
                self._stopping.set()
        for caller in callers:
            caller.result()
        until(self._check_books, "the exact stock", _WAIT_S)
        until(lambda: not self._site.list_problems(_NAME), "a clean status", _WAIT_S)
        self._check_no_stop()

    def _send_orders(self) -> None:
        while not self._stopping.wait(_PAUSE_S):
            number = next(self._numbers)
            is_committed = self._submit(number)
            (self.committed if is_committed else self.aborted).add(number)

    def _submit(self, number: int) -> bool:
        client = self._site.client
        txid = TxId.new()
        parts: dict[str, Any] = {_NAME: {"number": number, "amount": get_amount(number)}, "payment": number}
        try:
            return bool(client.submit(parts, txid=txid, timeout=10))
        except RaftcoordError:
            return until(lambda: client.resolve(txid).state, f"the outcome of {txid}", _WAIT_S) is State.COMMITTED

    def _kill_instances(self) -> None:
        """Kill one instance or both. If both restart, only the nodes have a record of their commits."""
        killed = self._chance.sample(self.instances, self._chance.randint(1, 2))
        for instance in killed:
            instance.kill()
        for instance in killed:
            instance.start()

    def _kill_node(self) -> None:
        """Kill the leader or any node, with equal chance."""
        admin = self._site.client.admin
        leader = until(lambda: admin.node_info()["leader"], "a leader")
        assert leader is not None
        name = self._chance.choice([leader, self._chance.choice(self._site.config.nodes).name])
        self._site.cluster.kill(name)
        self._site.cluster.start(name)

    def _wait_for_commits(self, count: int) -> None:
        goal = len(self.committed) + count
        try:
            until(lambda: len(self.committed) >= goal, f"{count} commits after {dict(self.faults)}", _WAIT_S)
        finally:
            self._check_no_stop()

    def _check_no_stop(self) -> None:
        (damage,) = until(lambda: [self._site.list_damage(_NAME)], "the list of damage")
        assert not damage, f"a false stop: {damage}"
        assert not any(each.has_exited for each in self.instances), "an instance has exited"

    def _check_books(self) -> bool:
        journal = Counter(self._topology.read_journal())
        expected = Counter(f"{call} {number}" for number in self.committed for call in ("reserve", "confirm"))
        cancelled = (number for number in self.aborted if f"reserve {number}" in journal)
        expected.update(f"{call} {number}" for number in cancelled for call in ("reserve", "cancel"))
        assert journal == expected, f"missing calls: {expected - journal}; extra calls: {journal - expected}"
        taken = sum(map(get_amount, self.committed))
        assert self._topology.read_amounts() == Amounts(stock.OPENING - taken, taken)
        return True


def run_store(store: str, orders: int, fault_every: int, concurrency: int, seed: int) -> bool:
    """Print the result of one store's run, and return whether it has passed."""
    began = time.monotonic()
    with ExitStack() as stack:
        try:
            topology = TOPOLOGIES[store](stack)
        except ServerNotInstalled as error:
            print(f"NOT TESTED: {error}")
            return True
        run = LongRun(stack, topology, concurrency, seed)
        failure = ""
        try:
            run.play(orders, fault_every)
        except AssertionError as error:
            failure = f"WRONG: {error}"
            print(*(each.read_log() for each in run.instances), sep="\n", file=sys.stderr)
    faults = ", ".join(f"{count} {kind}" for kind, count in run.faults.items())
    print(
        f"{store}, concurrency {concurrency}, seed {seed}: {len(run.committed)} orders committed and "
        f"{len(run.aborted)} aborted in {time.monotonic() - began:.0f} s; {faults}; "
        f"{failure or 'exact stock, no false stop'}",
        flush=True,
    )
    return not failure


@click.command(context_settings={"show_default": True})
@click.argument("stores", metavar="[STORE]...", nargs=-1, type=click.Choice(list(TOPOLOGIES)))
@click.option("--orders", default=2_000, help="How many orders must commit. Each kind of fault happens at least once.")
@click.option("--fault-every", default=80, help="How many orders commit between two faults.")
@click.option("--concurrency", default=1, help="Of each instance.")
@click.option("--seed", default=0, help="Chooses the processes that are killed.")
def main(stores: tuple[str, ...], **settings: int) -> None:
    """Send orders through kills of instances, nodes and servers, switchovers and failovers that lose nothing.

    The stock must be exact, and no damage may be recorded. The default is all of postgresql, redis and mongodb.
    """
    logging.disable()  # the client would warn of each failed request
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the servers are stopped
    if failed := [store for store in stores or TOPOLOGIES if not run_store(store, **settings)]:
        sys.exit(f"these stores have failed: {', '.join(failed)}")


if __name__ == "__main__":
    main()

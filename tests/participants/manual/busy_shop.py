"""A shop that takes orders from eight callers while its wallet is deployed, for the tests of "Change a participant".

bob       the wallet, with two instances. It refuses every seventh order.
alice     a fraud check, which refuses every fifth order.
review    the fraud check of slow orders. It votes only when the test lets it, so their branches stay prepared.
"""

import itertools
import shlex
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, NamedTuple
from uuid import uuid4

from click.testing import CliRunner

from raftcoord import Unavailable, testing
from raftcoord._internal.env import wall_ms
from raftcoord.config import Config
from raftcoord.databases import drivers
from raftcoord.databases.session import execute
from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
from raftcoord_cli.main import main
from tests.support.until import until

CALLERS = 8
SLOW_ORDERS = 4
TIMEOUT_S = 120
SCHEMA = (
    "CREATE TABLE wallet (id INTEGER PRIMARY KEY, customer INTEGER, held INTEGER, shop INTEGER)",
    "INSERT INTO wallet VALUES (1, 0, 0, 0)",
    "CREATE TABLE payments (id VARCHAR(36) PRIMARY KEY)",
)

Fields = Callable[[int], dict[str, int]]
"""A version of the callers. It divides an order's cents among the payload's fields."""


class Sums(NamedTuple):
    payments: int
    customer: int
    held: int
    shop: int


def run_sql(url: str, *statements: str) -> None:
    with closing(drivers.connect(url)) as session:
        for statement in statements:
            execute(session, statement)


def read_rows(url: str, sql: str) -> list[tuple[Any, ...]]:
    with closing(drivers.connect(url)) as session:
        return list(execute(session, sql, reads=True).rows)


def read_sums(url: str) -> Sums:
    (row,) = read_rows(url, "SELECT (SELECT count(*) FROM payments), customer, held, shop FROM wallet")
    return Sums(*map(int, row))


def run_command(config: Config, command: str) -> str:
    result = CliRunner().invoke(main, [*shlex.split(command)[1:], "-c", str(config.path)])
    assert result.exit_code == 0, result.output
    return result.stdout


def add(db: Any, **cents: int) -> None:
    changes = ", ".join(f"{column} = {column} + %s" for column in cents)
    db.cursor().execute(f"UPDATE wallet SET {changes} WHERE id = 1", list(cents.values()))


@dataclass
class Charge:
    id: str
    covered: bool
    cents: int


class Wallet(DatabaseParticipant):
    """The first version. It debits the customer in ``reserve``."""

    payload: ClassVar[Any] = Charge
    has_voted = False

    def total(self, charge: Any) -> int:
        return int(charge.cents)

    def check(self, charge: Any) -> None:
        self.has_voted = True
        if not charge.covered:
            raise VoteNo("insufficient funds")

    def record(self, db: Any, charge: Any) -> None:
        db.cursor().execute("INSERT INTO payments (id) VALUES (%s)", [charge.id])

    def reserve(self, db: Any, charge: Any) -> Any:
        self.check(charge)
        add(db, customer=-self.total(charge))

    def confirm(self, db: Any, charge: Any) -> None:
        add(db, shop=self.total(charge))
        self.record(db, charge)

    def cancel(self, db: Any, charge: Any) -> None:
        add(db, customer=self.total(charge))


class FraudCheck(DatabaseParticipant):
    def __init__(self, name: str, url: str) -> None:
        super().__init__(name, url)
        self.may_vote = threading.Event()
        self.may_vote.set()

    def reserve(self, db: Any, approved: bool) -> None:
        assert self.may_vote.wait(TIMEOUT_S)
        if not approved:
            raise VoteNo("suspicious")

    def confirm(self, db: Any, approved: bool) -> None:
        pass

    cancel = confirm


class Shop:
    """Each order must end as its participants' rules say, so a refusal that a deploy has caused fails the test."""

    def __init__(self, stack: ExitStack, directory: Path, url: str) -> None:
        run_sql(url, *SCHEMA)
        self.url = url
        self.name = "bob"
        """The name to which the callers submit."""
        self.fraud_url = f"sqlite:///{directory}/alice.db"
        self.paid: list[int] = []
        self.refused: list[int] = []
        self.slow_orders = 0
        self._fields: Fields = lambda cents: {"cents": cents}
        self._numbers = itertools.count(1)
        self._instances: dict[str, list[Callable[[], None]]] = {}
        self._callers: list[Future[None]] = []
        self._started = [0] * CALLERS
        self._closing = threading.Event()
        self._has_ended = threading.Event()

        cluster = stack.enter_context(testing.cluster())
        self.config = cluster.config
        self._client = cluster.client()
        self._review = FraudCheck("review", f"sqlite:///{directory}/review.db")
        cluster.serve(lambda: self._review, "review")
        cluster.serve(lambda: FraudCheck("alice", self.fraud_url), "alice")
        stack.callback(self._stop_all)
        self._pool = stack.enter_context(ThreadPoolExecutor(CALLERS + SLOW_ORDERS))
        stack.callback(self._closing.set)
        stack.callback(self._has_ended.set)

    def open(self, version: type[Wallet] = Wallet, fields: Fields | None = None) -> None:
        """Start the wallet and the callers."""
        self._fields = fields or self._fields
        self.start(version)
        self._callers = [self._pool.submit(self._call, caller) for caller in range(CALLERS)]
        self.wait_for_orders()

    def start(self, version: type[Wallet], name: str = "bob") -> None:
        """Start two instances."""
        self._instances[name] = [serve_in_thread(lambda: version(name, self.url), name, self.config) for _ in range(2)]
        until(lambda: self._count_instances(name) == 2, f"{name} is connected")

    def stop(self, name: str = "bob") -> None:
        for stop in self._instances.pop(name):
            stop()

    def deploy(self, version: type[Wallet]) -> None:
        """Replace one instance at a time. Both versions serve orders, and the new one finishes the slow orders."""
        with self.prepared_branches():
            self.replace_instances(version)

    def replace_instances(self, version: type[Wallet]) -> None:
        instances = self._instances[self.name]
        for index, stop in enumerate(instances):
            stop()
            wallet = version(self.name, self.url)
            instances[index] = serve_in_thread(wallet, self.name, self.config)
            until(lambda wallet=wallet: wallet.has_voted, "the new instance votes")  # type: ignore[misc]
            self.wait_for_orders()

    def change_callers(self, fields: Fields) -> None:
        self._fields = fields
        self.wait_for_orders()

    def wait_for_orders(self) -> None:
        """Wait until each caller has finished an order that began after this call."""
        goals = [count + 2 for count in self._started]

        def is_reached() -> bool:
            return all(count >= goal for count, goal in zip(self._started, goals, strict=True))

        until(lambda: is_reached() or any(caller.done() for caller in self._callers), "orders finish", 60)
        for caller in self._callers:
            if caller.done():
                caller.result()

    @contextmanager
    def prepared_branches(self, wait: Any = "completed") -> Iterator[None]:
        """Keep four of the wallet's branches prepared during the block. Then three commit, and one aborts."""
        self._review.may_vote.clear()
        try:
            ids = [str(uuid4()) for _ in range(SLOW_ORDERS)]
            orders = [
                self._pool.submit(
                    self._order, each, 1000 + index, "review", covered=True, approved=index > 0, wait=wait
                )
                for index, each in enumerate(ids)
            ]
            until(lambda: all(map(self._is_prepared, ids)), "the slow orders are prepared")
            yield
            assert not any(order.done() for order in orders)
        finally:
            self._review.may_vote.set()
        for order in orders:
            order.result()
        self.slow_orders += SLOW_ORDERS

    def close(self) -> Sums:
        """Stop the callers, and return the sums when no branch is prepared."""
        self.wait_for_orders()
        self._closing.set()
        for caller in self._callers:
            caller.result()
        until(lambda: not self._read_prepared(), "every branch is finished")
        return read_sums(self.url)

    @property
    def expected(self) -> Sums:
        """The sums of the outcomes that the callers have received."""
        return Sums(payments=len(self.paid), customer=-sum(self.paid), held=0, shop=sum(self.paid))

    def _stop_all(self) -> None:
        for name in list(self._instances):
            self.stop(name)

    def _count_instances(self, name: str) -> int:
        return sum(row.sessions for row in self._client.admin.participants() if row.name == name)

    def _read_prepared(self) -> list[str]:
        return [
            row[0] for row in read_rows(self.url, "SELECT payload FROM raftcoord_branches WHERE state = 'prepared'")
        ]

    def _is_prepared(self, order_id: str) -> bool:
        return any(order_id.encode().hex() in payload for payload in self._read_prepared())

    def _call(self, caller: int) -> None:
        while not self._closing.is_set():
            self._started[caller] += 1
            number = next(self._numbers)
            self._order(str(uuid4()), 100 + number, "alice", covered=number % 7 > 0, approved=number % 5 > 0)

    def _order(
        self, order_id: str, cents: int, fraud_check: str, *, covered: bool, approved: bool, wait: Any = "completed"
    ) -> None:
        payloads: dict[str, Any] = {
            self.name: {"id": order_id, "covered": covered, **self._fields(cents)},
            fraud_check: approved,
        }
        created_ms = wall_ms()
        outcome = None
        while outcome is None and not self._has_ended.is_set():
            with suppress(Unavailable):
                outcome = self._client.submit(
                    payloads, key=order_id, created_ms=created_ms, timeout=TIMEOUT_S, wait=wait
                )
        assert outcome is not None, "the wallet has stayed unavailable"
        assert outcome.committed == (covered and approved), outcome.reason
        (self.paid if outcome else self.refused).append(cents)

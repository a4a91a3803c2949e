"""Sends orders and web requests during the faults, and then checks the rules.

- Each account has exactly the cents of its committed orders and its deposits.
- The journals have ``reserve`` and ``confirm`` for a committed order. For any other, they have nothing, or ``reserve``
  and ``cancel``. A bank that has refused an order has nothing.
- A web request fails only if its server is killed, and each successful one is stored once.
"""

import itertools
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from typing import Final, NamedTuple

from raftcoord import RaftcoordError, TxId
from tests.judges.participants.replicated.bank import Part
from tests.judges.participants.replicated.site import COUNT_PREPARED
from tests.judges.participants.replicated.topologies import query
from tests.judges.participants.web_stacks.site import Settings, Site
from tests.support.kill_harness import SETTLE_S
from tests.support.until import until

CALLERS: Final = 8
WEB_CALLERS: Final = 2
ACCOUNTS: Final = 8
"""So few that orders and deposits often wait for the same row."""
COMMITS_BETWEEN_FAULTS: Final = 15
_PAUSE_S: Final = 0.02
_WEB_TIMEOUT_S: Final = 30.0


class Order(NamedTuple):
    number: int
    parts: dict[str, Part]
    is_committed: bool

    @property
    def is_refused(self) -> bool:
        return any(part["is_refused"] for part in self.parts.values())


class Deposit(NamedTuple):
    """A web request that adds one cent to account ``number % ACCOUNTS``."""

    number: int
    error: str | None
    was_server_killed: bool
    duration_s: float


@dataclass
class Report:
    orders: list[Order] = field(default_factory=list)
    deposits: list[Deposit] = field(default_factory=list)
    kills: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)
    log: str = ""

    def count_commits(self) -> int:
        return sum(order.is_committed for order in self.orders)

    def list_web_failures(self) -> list[Deposit]:
        """Return the failed requests whose server was still running."""
        return [deposit for deposit in self.deposits if deposit.error and not deposit.was_server_killed]


def judge(settings: Settings) -> Report:
    """Run the orders on new servers. Raises ServerNotInstalled."""
    report = Report()
    with ExitStack() as stack:
        site = Site(stack, settings)
        try:
            site.start_instances()
            _Load(site, report).run()
            urls = (site.alice_url, site.bob_url)
            until(lambda: all(query(url, COUNT_PREPARED) == [(0,)] for url in urls), "the last outcome", SETTLE_S)
            report.violations += _check_bank("alice", site.alice_url, report)
            report.violations += _check_bank("bob", site.bob_url, report)
            report.violations += _check_web_requests(site, report)
            report.violations += [f"no {name} were killed" for name, count in report.kills.items() if not count]
        except AssertionError as error:
            report.violations.append(str(error))
        report.log = site.read_log()
    return report


class _Load:
    """Sends the requested number of orders, or more if that is needed to complete one round of faults."""

    def __init__(self, site: Site, report: Report) -> None:
        self._site = site
        self._report = report
        self._order_numbers = itertools.count()
        self._deposit_numbers = itertools.count()
        self._has_had_all_faults = False
        self._stopping = threading.Event()

    def run(self) -> None:
        with ThreadPoolExecutor(CALLERS + WEB_CALLERS) as threads:
            senders = [self._send_order] * CALLERS + [self._send_deposit] * WEB_CALLERS
            callers = [threads.submit(self._repeat, send) for send in senders]
            try:
                self._inject_faults()
            finally:
                self._stopping.set()
        for caller in callers:
            caller.result()

    def _repeat(self, send: Callable[[], None]) -> None:
        try:
            while not self._stopping.wait(_PAUSE_S):
                send()
        finally:
            self._stopping.set()  # after an exception, the others must stop too

    def _inject_faults(self) -> None:
        self._wait_for_commits()
        while not self._stopping.is_set():
            for name, inject in self._site.faults:
                if not self._stopping.is_set():
                    self._report.kills[name] += inject()
                    self._wait_for_commits()
            self._has_had_all_faults = True

    def _wait_for_commits(self) -> None:
        goal = self._report.count_commits() + COMMITS_BETWEEN_FAULTS
        until(lambda: self._stopping.is_set() or self._report.count_commits() >= goal, "new commits", SETTLE_S)

    def _send_order(self) -> None:
        """Submit a transfer. alice refuses every tenth, and bob another tenth."""
        number = next(self._order_numbers)
        if number >= self._site.settings.orders and self._has_had_all_faults:
            self._stopping.set()
            return
        chance = random.Random(number)
        cents = chance.choice((-1, 1)) * chance.randint(1, 999)
        common = {"number": number, "account": chance.randrange(ACCOUNTS), "work_s": 0}
        parts: dict[str, Part] = {
            "alice": {**common, "cents": cents, "is_refused": number % 10 == 0},
            "bob": {**common, "cents": -cents, "is_refused": number % 10 == 5},
        }
        client = self._site.client
        txid = TxId.new()
        try:
            is_committed = client.submit(parts, txid=txid, timeout=15).committed
        except RaftcoordError:
            is_committed = until(lambda: client.resolve(txid).state, "an outcome", SETTLE_S).name == "COMMITTED"
        self._report.orders.append(Order(number, parts, is_committed))

    def _send_deposit(self) -> None:
        number = next(self._deposit_numbers)
        instance = random.choice(self._site.serving)
        has_key = self._site.settings.stack == "flask" and random.random() < 0.5
        path = f"/accounts/{number % ACCOUNTS}/{'keyed-deposits' if has_key else 'deposits'}/{number}"
        began = time.monotonic()
        error = None
        was_server_killed = False
        try:
            status, body = _post(instance.port, path, key=str(number))
            if (status, body) != (
                200,
                str(number),
            ):  # the server was running, so this counts even if it is killed later
                error = f"{path}: {status} {body[:200]!r}"
        except (OSError, HTTPException) as raised:
            error = f"{path}: {raised!r}"
            was_server_killed = instance.is_killed
        self._report.deposits.append(Deposit(number, error, was_server_killed, time.monotonic() - began))


def _post(port: int, path: str, key: str) -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=_WEB_TIMEOUT_S)) as connection:
        connection.request("POST", path, headers={"Idempotency-Key": key})
        response = connection.getresponse()
        return response.status, response.read().decode()


def _check_bank(name: str, url: str, report: Report) -> Iterator[str]:
    calls: defaultdict[int, list[str]] = defaultdict(list)
    expected: Counter[int] = Counter()
    for number, what in query(url, "SELECT number, what FROM journal ORDER BY what"):
        if what == "deposit":
            expected[number % ACCOUNTS] += 1
        else:
            calls[number].append(what)
    wrong = []
    for order in report.orders:
        part = order.parts[name]
        allowed: list[list[str]]
        if order.is_committed:
            expected[part["account"]] += part["cents"]
            allowed = [] if order.is_refused else [["confirm", "reserve"]]
        else:
            allowed = [[]] if part["is_refused"] else [[], ["cancel", "reserve"]]
        if calls[order.number] not in allowed:
            wrong.append(order.number)
    if wrong:
        yield f"{name}'s journal is wrong for {len(wrong)} orders, such as {wrong[0]}: {calls[wrong[0]]}"
    if not any("cancel" in each for each in calls.values()):
        yield f"{name} has cancelled no order"
    for account, cents in query(url, "SELECT id, cents FROM account"):
        if cents != expected[account]:
            yield f"{name}'s account {account} is off by {cents - expected[account]} cents"


def _check_web_requests(site: Site, report: Report) -> Iterator[str]:
    if failed := report.list_web_failures():
        yield f"{len(failed)} requests to a running web server have failed, such as {failed[0].error}"
    rows = query(site.alice_url, "SELECT number FROM journal WHERE what = 'deposit'")
    stored = Counter(number for (number,) in rows)
    if wrong := sum(stored[deposit.number] != 1 for deposit in report.deposits if not deposit.error):
        yield f"{wrong} successful deposits are not stored exactly once"
    if not stored:
        yield "no deposit is stored"

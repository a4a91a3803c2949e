"""The events, and the rules that every store must keep.

A case has two open reservations when its event happens. One of them then aborts, the other commits, and new orders
arrive. The rules:

1. No new order commits.
2. A wrong store is not changed, and so acknowledges no outcome. An older or lossy store applies both outcomes.
3. The cluster's status shows the problem. Only a loss counts as damage.
4. After the way back, an order commits, the status is clean, and the stock is exact.
"""

import itertools
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Final, NamedTuple

from raftcoord import TxId
from tests.judges.participants.store_events.site import Instance, Site
from tests.judges.participants.store_events.stock import OPENING
from tests.judges.participants.store_events.stores import STORES, Amounts, Data, Store
from tests.support.until import until

EVENTS: Final = ("emptied", "replaced", "moved", "older", "lossy")
FIRST_REQUESTS: Final = ("order", "outcome")
"""The first request after the event. Each kind of request must detect the event by itself."""

_APPLYING_EVENTS: Final = ("older", "lossy")
"""The events after which the participant still applies outcomes."""
_NAME: Final = "stock"
_ABORTED_AMOUNT: Final = 10_000
_COMMITTED_AMOUNT: Final = 1_000
"""The amounts of the two reservations. An order takes 1, so a wrong stock shows its cause."""
_WAIT_S: Final = 45.0
"""Longer than the interval between a participant's sweeps."""


class Case(NamedTuple):
    store: str
    event: str
    way: str
    first: str
    restarts_at_once: bool = False
    """Whether a restart begins before the ledger has recorded the acknowledgements of the last orders."""

    @property
    def name(self) -> str:
        return f"{self.store}/{self.event}/{self.way}/{self.first}"

    @property
    def why_impossible(self) -> str:
        """Why this event cannot happen to this store, or ""."""
        return STORES[self.store].why_never_lossy if self.event == "lossy" else ""


CASES: Final = [
    Case(name, *rest)
    for name, store in STORES.items()
    for rest in itertools.product(EVENTS, store.ways, FIRST_REQUESTS)
]


def _wait(condition: Callable[[], object], what: str) -> None:
    until(condition, what, _WAIT_S)


class _Abandoned(Exception):
    """Aborts a reservation's transaction."""


class _Reservation:
    """An open transaction, for which the participant has voted yes."""

    def __init__(self, stack: ExitStack, site: Site, payload: object, *, commits: bool) -> None:
        self._ending = threading.Event()
        voted = Future[TxId]()

        def hold() -> None:
            with suppress(_Abandoned), site.client.transaction(timeout=300) as transaction:
                transaction.call(_NAME, payload)
                voted.set_result(transaction.txid)
                self._ending.wait()
                if not commits:
                    raise _Abandoned

        self._held = stack.enter_context(ThreadPoolExecutor(1)).submit(hold)
        stack.callback(self._ending.set)
        until(lambda: voted.done() or self._held.done(), "the reservation")
        if not voted.done():
            self._held.result()
        self.txid = voted.result()

    def end(self) -> None:
        self._ending.set()
        self._held.result()


class _Run:
    """One case, with its own cluster and installation."""

    def __init__(self, stack: ExitStack, store: Store, case: Case) -> None:
        self._stack = stack
        self._site = Site(stack)
        self._store = store
        self._case = case
        self._numbers = itertools.count(1)
        self._sold: list[TxId] = []
        """The committed orders that the store must have."""
        self._other = store.make_other_installation(_NAME) if case.event == "replaced" else {}
        store.install()
        self.instance = Instance(self._site, store.make_command(_NAME))
        stack.callback(self.instance.kill)

    def play(self) -> None:
        _wait(self._is_connected, "the instance's start")
        _wait(self._order, "the first order")
        self._reservations = [
            self._reserve(_ABORTED_AMOUNT, commits=False),
            self._reserve(_COMMITTED_AMOUNT, commits=True),
        ]
        if self._case.event == "older":
            self._play_loss()
        elif self._case.event == "lossy":
            self._play_lossy_setting()
        else:
            self._play_wrong_store()
        _wait(self._restart_and_order, "an order after the way back")
        self._wait_for_exact_stock("after the way back")
        _wait(lambda: not self._site.list_problems(_NAME), "a clean status after the way back")
        self._check_no_damage()

    # -- the events -----------------------------------------------------------------------------------------------

    def _play_wrong_store(self) -> None:
        store = self._store
        right = store.read()
        wrong = {"emptied": {}, "replaced": self._other, "moved": store.select_users_data(right)}[self._case.event]
        self._change_data(wrong)
        before = store.select_users_data(store.read())
        self._send_requests()
        _wait(lambda: self._site.list_problems(_NAME), "the problem in the status")
        self._check_refusal()
        after = store.read()
        for reservation in self._reservations:
            assert str(reservation.txid) not in repr(after), "the wrong store has recorded an outcome"
        assert store.select_users_data(after) == before, "a function has run in the wrong store"
        self._check_no_damage()
        if self._case.way == "reconnect":
            store.write_and_disconnect(right)
        else:
            store.write(right)

    def _play_loss(self) -> None:
        older = self._store.read()
        kept = len(self._sold)
        for _ in range(2):
            _wait(self._order, "an order that will be lost")
        lost = set(self._sold[kept:])
        del self._sold[kept:]
        self._change_data(older)
        self._send_requests()
        _wait(lambda: self._site.list_damage(_NAME), "the damage in the status")
        self._wait_for_exact_stock("after the loss")
        self._check_refusal()
        damage = self._site.list_damage(_NAME)
        assert {each.txid for each in damage} <= lost, f"the damage names a transaction that is not lost: {damage}"
        self._site.client.admin.acknowledge_all("ada", upto_ms=max(each.at_ms for each in damage), branch=_NAME)

    def _play_lossy_setting(self) -> None:
        self._stack.callback(self._store.set_lossy, is_lossy=False)
        self._cause(lambda: self._store.set_lossy(is_lossy=True))
        if self._case.way == "reconnect":
            self._store.break_connections()
        if self._case.way == "proxy":  # an open connection is checked periodically, to save a round trip per request
            _wait(lambda: not self._order(), "the refusal of orders")
        self._send_requests()
        _wait(lambda: self._site.list_problems(_NAME), "the problem in the status")
        self._wait_for_exact_stock("with the lossy setting")
        self._check_refusal()
        self._store.set_lossy(is_lossy=False)

    def _change_data(self, data: Data) -> None:
        write = self._store.write_and_disconnect if self._case.way == "reconnect" else self._store.write
        self._cause(lambda: write(data))

    def _cause(self, event: Callable[[], None]) -> None:
        if self._case.way != "restart":
            event()
            return
        if not self._case.restarts_at_once:
            _wait(lambda: self._site.client.admin.node_info()["open"] == 0, "the acknowledgements in the ledger")
        self.instance.kill()
        until(lambda: not self._is_connected(), "the end of the instance's connection")
        event()
        self.instance.start()
        _wait(lambda: self._is_connected() or self._is_refused() or self.instance.has_exited, "the instance's restart")

    # -- requests -------------------------------------------------------------------------------------------------

    def _reserve(self, amount: int, *, commits: bool) -> _Reservation:
        payload = self._store.make_payload(next(self._numbers), amount)
        return _Reservation(self._stack, self._site, payload, commits=commits)

    def _order(self, timeout: float = 10) -> bool:
        """Submit an order, and return whether it has committed."""
        payload = self._store.make_payload(next(self._numbers), 1)
        outcome = self._site.client.submit({_NAME: payload}, wait="completed", timeout=timeout)
        if outcome:
            self._sold.append(outcome.txid)
        return bool(outcome)

    def _restart_and_order(self) -> bool:
        """An instance that starts in another cluster's store exits, and a supervisor would start it again."""
        if self.instance.has_exited:
            self.instance.start()
        return self._order()

    def _send_requests(self) -> None:
        if self._case.first == "order":
            self._check_refusal()
        for reservation in self._reservations:
            reservation.end()
        if self._case.first == "outcome" and self._case.event in _APPLYING_EVENTS:
            self._wait_for_exact_stock("before the next order")  # a new commit must not hide the lost ones
        self._check_refusal()

    # -- the rules ------------------------------------------------------------------------------------------------

    def _check_refusal(self) -> None:
        # In a wrong store, an order waits until its timeout. Otherwise a slow machine must not pass for a refusal.
        timeout = 10 if self._case.event in _APPLYING_EVENTS else 1
        assert not self._order(timeout), "a new order has committed"

    def _check_no_damage(self) -> None:
        assert not (damage := self._site.list_damage(_NAME)), f"damage without a loss: {damage}"

    def _wait_for_exact_stock(self, when: str) -> None:
        taken = _COMMITTED_AMOUNT + len(self._sold)
        expected = Amounts(OPENING - taken, taken)

        def is_exact() -> bool:
            assert (found := self._store.read_amounts()) == expected, f"found {found}, expected {expected}"
            return True

        _wait(is_exact, f"both outcomes and the exact stock {when}")

    def _is_connected(self) -> bool:
        return _NAME in self._site.client.admin.node_info()["participants"]

    def _is_refused(self) -> bool:
        return any(each.name == _NAME and each.refused for each in self._site.client.admin.participants())


def judge(store: Store, case: Case) -> None:
    """Run a case. Raises AssertionError for the first broken rule, with the instance's log as a note."""
    with ExitStack() as stack:
        run = _Run(stack, store, case)
        try:
            run.play()
        except Exception as error:
            error.add_note(run.instance.read_log())
            raise

"""Plays one story, under its own participant name. Each event and each order has a thread."""

import itertools
import json
import math
import random
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any, Final

from raftcoord import TxId
from tests.judges.instances.application import CALLS_FILE, Fault, PartnerPayload, Payload
from tests.judges.instances.fleet import Fleet
from tests.judges.instances.history import Call, History, Order, Result
from tests.judges.instances.stories import Deploy, Duplicates, Event, Failover, Freeze, Kill, Stall, Story, Stuck
from tests.judges.instances.world import World

_ORDER_EVERY_S: Final = 1
_AFTERMATH_S: Final = 2
"""How long the steady orders continue after the last event."""
_FEE: Final = 10
_CUSTOMERS: Final = 3
_FAULTY_TIMEOUT_S: Final = 20
"""The timeout of an order that must reach its outcome, although other events delay it."""
_SETTLE_S: Final = 90
"""How long the branches may take to end. It allows for the longest pause between tries."""


class Play:
    def __init__(self, world: World, story: Story, name: str) -> None:
        self.history = History()
        self.directory = world.directory / name
        self.began = time.monotonic()
        self._world = world
        self._story = story
        self._name = name
        self._chance = random.Random(repr(story))
        self._numbers = itertools.count()
        self._calls: dict[str, Call] = {}
        self._reading = threading.Lock()
        self._threads = ThreadPoolExecutor(200)
        self._tasks: list[Future[Any]] = []

    def play(self) -> None:
        with ExitStack() as stack:
            self._set_up(stack)
            self._play_events()
            self._correct()
            if self._settle() and self._story.failover:
                self._fail_over(self._story.failover)
                self._settle()
            self.history.busy = [span for span in self._world.list_busy() if span.end > self.began]
            self.history.elections = [at for at in self._world.elections if at > self.began]
            self.history.lives = [each.life for each in self._fleet.instances]
            self.history.damage = self._list_damage() or self.history.damage

    def _set_up(self, stack: ExitStack) -> None:
        self.directory.mkdir()
        (self.directory / CALLS_FILE).touch()
        self._calls_file = stack.enter_context((self.directory / CALLS_FILE).open())
        self._store = self._world.create_store(stack, self._name)
        if self._story.failover:
            self._store.use_proxy()
        self._fleet = self._add_fleet(stack, self._name, self._store.url)
        self._partner = self._add_fleet(stack, f"{self._name}-partner", f"sqlite:///{self.directory}/partner.db")
        stack.callback(self._threads.shutdown)
        self._fleet.start(self._story.instances)
        if self._story.failover or any(map(_needs_partner, self._story.events)):
            self._partner.start()
        self.began = time.monotonic()

    def _add_fleet(self, stack: ExitStack, name: str, url: str) -> Fleet:
        stack.callback(self._world.forget, name)
        return stack.enter_context(closing(Fleet(name, url, self._world.url, self.directory)))

    # -- threads and records ------------------------------------------------------------------------------------------

    def _spawn(self, function: Callable[..., Any], *arguments: Any, **keywords: Any) -> Future[Any]:
        task = self._threads.submit(function, *arguments, **keywords)
        self._tasks.append(task)
        return task

    def _join(self) -> None:
        while self._tasks:
            self._tasks.pop().result()

    def _sleep(self, seconds: float) -> None:
        if self._world.is_closed.wait(max(seconds, 0)):
            raise InterruptedError("the run has ended")

    def _poll[T](self, condition: Callable[[], T], seconds: float, every: float = 0.1) -> T:
        """Return the first true value, or the last one after ``seconds`` in which the machine was not busy."""
        start = time.monotonic()
        while not (value := condition()):
            busy_s = sum(span.end - max(span.start, start) for span in self._world.list_busy() if span.end > start)
            if time.monotonic() - start - min(busy_s, 5 * seconds) > seconds:
                break
            self._sleep(every)
        return value

    def _read_calls(self) -> list[Call]:
        with self._reading:
            for fields in map(json.loads, self._calls_file.readlines()):
                if "end" in fields:
                    self._calls[fields["id"]].end = fields["end"]
                else:
                    self._calls[fields["id"]] = Call(**fields)
            return list(self._calls.values())

    def _find_vote(self, number: int) -> Call | None:
        """Return an order's call of ``reserve``, once it has ended."""
        return next((call for call in self._read_calls() if call.order == number and call.end < math.inf), None)

    def _list_damage(self) -> list[str]:
        rows = self._world.operator.admin.damages(limit=500, timeout=30).shown
        return [f"{row.txid}: {row.what}" for row in rows if row.branch == self._name]

    # -- orders -------------------------------------------------------------------------------------------------------

    def _record(self, number: int, kind: Any, send: Callable[[], tuple[Result, str]]) -> Result:
        start = time.monotonic()
        result, reason = send()
        self.history.orders.append(Order(number, kind, start, time.monotonic(), result, reason))
        return result

    def _submit(
        self, number: int, kind: str, fault: Fault | None = None, partner: PartnerPayload | None = None, **options: Any
    ) -> Result:
        payloads: dict[str, Any] = {self._name: Payload(number=number, seats=int(kind == "seat"), fault=fault)}
        if partner:
            payloads[self._partner.name] = partner
        return self._record(number, kind, lambda: self._world.submit(payloads, **options))

    def _submit_faulty(self, number: int, fault: Fault) -> None:
        if fault["function"] == "reserve":
            self._submit(number, "faulty", fault)
        elif fault["function"] == "confirm":
            self._submit(number, "faulty", fault, timeout=_FAULTY_TIMEOUT_S)
        else:
            refusal = PartnerPayload(is_refused=True, awaits=f"voted {number}")
            order = self._spawn(self._submit, number, "faulty", fault, refusal, timeout=_FAULTY_TIMEOUT_S)
            self._poll(lambda: order.done() or self._find_vote(number), _FAULTY_TIMEOUT_S)
            (self.directory / refusal["awaits"]).touch()
            order.result()

    def _provoke(self, fault: Fault) -> Call | None:
        """Send an order with a fault, and return the call in which that occurs. Other events can prevent it."""
        number = next(self._numbers)
        order = self._spawn(self._submit_faulty, number, fault)

        def find() -> Call | None:
            return next((call for call in self._read_calls() if call.order == number and call.fault), None)

        def is_prevented() -> bool:
            calls = [call for call in self._read_calls() if call.order == number]
            return order.done() and (not calls or calls[-1].function != "reserve")

        self._poll(lambda: find() or is_prevented(), _SETTLE_S)
        if (call := find()) is None:
            (self.directory / f"fault {number}").touch()  # nothing would end a later freeze
        return call

    def _send_duplicates(self, event: Duplicates, count: int) -> None:
        for _ in range(count):
            self._sleep(0)
            number = next(self._numbers)
            payloads = {
                self._name: Payload(number=number, seats=0, fault=None),
                self._partner.name: PartnerPayload(is_refused=event.is_refused, awaits=""),
            }
            nodes = self._chance.sample(range(3), event.copies)
            posts = [partial(self._world.post, node, f"{self._name} {number}", payloads) for node in nodes]
            wait([self._spawn(self._record, number, "duplicate", post) for post in posts])

    # -- events -------------------------------------------------------------------------------------------------------

    def _play_events(self) -> None:
        events = [self._spawn(self._play_event, event) for event in self._story.events]
        end = self.began + self._story.seconds
        while time.monotonic() < end:
            self._spawn(self._submit, next(self._numbers), "unrelated")
            self._sleep(_ORDER_EVERY_S)
            if not all(event.done() for event in events):
                end = max(end, time.monotonic() + _AFTERMATH_S)
        self._join()

    def _play_event(self, event: Event) -> None:
        self._sleep(self.began + event.at - time.monotonic())
        match event:
            case Stuck():
                fault = Fault(kind="stuck", function=event.function, seconds=event.seconds, stage="events")
                for _ in range(event.count):
                    self._submit_faulty(next(self._numbers), fault)
            case Stall():
                self._stall(event)
            case Freeze():
                if serving := self._fleet.list_serving():
                    self._chance.choice(serving).freeze(event.seconds)
            case Kill():
                self._kill(event)
            case Deploy():
                self._deploy(event)
            case Duplicates():
                counts = [len(range(first, event.count, _CUSTOMERS)) for first in range(_CUSTOMERS)]
                wait([self._spawn(self._send_duplicates, event, count) for count in counts])

    def _stall(self, event: Stall) -> None:
        fault = Fault(kind=event.kind, function=event.function, seconds=event.seconds, has_written=event.has_written)
        if (call := self._provoke(fault)) is None:
            return
        instance = self._fleet.instances[call.instance]

        def has_ended() -> bool:
            self._read_calls()
            return call.end < math.inf or not instance.is_running

        if event.kind == "frozen":
            instance.freeze(event.seconds, since=call.start)
            while not self._poll(has_ended, 1):  # it may have reached its fault only now
                instance.resume()
        else:
            self._poll(has_ended, _SETTLE_S, every=0.5)

    def _kill(self, event: Kill) -> None:
        if event.inside is None:
            if not (serving := self._fleet.list_serving()):
                return
            self._chance.choice(serving).kill()
        else:
            if (call := self._provoke(Fault(kind="killed", function=event.inside, seconds=0))) is None:
                return
            instance = self._fleet.instances[call.instance]
            self._poll(lambda: not instance.is_running, 1)
            instance.kill(at=call.start)
        self._sleep(event.seconds)
        self._fleet.start()

    def _deploy(self, event: Deploy) -> None:
        self._fleet.fee += _FEE
        old = self._fleet.list_serving()
        for instance in old:
            self._fleet.start()
            self._sleep(max(event.seconds / len(old), 0.5))  # it is ready after the first node has accepted it
            instance.stop()

    # -- the end ------------------------------------------------------------------------------------------------------

    def _correct(self) -> None:
        self.history.corrected = time.monotonic()
        (self.directory / "corrected events").touch()
        if self._story.ending == "wait" or not any(call.fault == "stuck" for call in self._read_calls()):
            return
        self._poll(lambda: all(call.end < math.inf for call in self._list_live_tries()), _SETTLE_S)
        if self._story.ending == "start":
            self._fleet.start()
        else:
            program = Path(sys.executable).with_name("raftcoord")
            command = [program, "participant", "retry", self._name, "-c", str(self._world.config.path)]
            with (self.directory / "retry.log").open("w") as log:
                subprocess.run(command, stdout=log, stderr=log, check=False)
        self.history.woken = time.monotonic()

    def _list_live_tries(self) -> list[Call]:
        instances = self._fleet.instances
        return [call for call in self._read_calls() if call.fault == "stuck" and instances[call.instance].is_running]

    def _settle(self) -> bool:
        """Wait until every branch has ended, and return whether it has. The history then has the store's data."""
        history = self.history

        def has_ended() -> bool:
            rows = self._world.operator.admin.transactions("open", limit=1000, timeout=30)
            history.open_transactions = [str(row["txid"]) for row in rows if self._name in row["outstanding"]]
            if history.open_transactions:
                return False
            read_store()
            return not history.list_unfinished()

        def read_store() -> None:
            history.amounts, history.journal = self._store.read_books()
            history.calls = self._read_calls()

        if self._poll(has_ended, _SETTLE_S, every=1):
            return True
        read_store()
        return False

    def _fail_over(self, failover: Failover) -> None:
        for _ in range(failover.stuck):
            fault = Fault(kind="stuck", function="confirm", seconds=0, stage="failover")
            self._submit(next(self._numbers), "faulty", fault, timeout=_FAULTY_TIMEOUT_S, wait="decided")
        self._store.stop_replication()
        self.history.failover = time.monotonic()
        self._sell_seat_and_fail(failover)
        self._sleep(failover.outage)
        has_stopped = threading.Event()
        for _ in range(_CUSTOMERS):
            self._spawn(self._order_seats, has_stopped)
        try:
            self._store.promote_replica()
            self.history.damage = self._poll(self._list_damage, 30, every=0.5)
            self._sleep(0.5)
        finally:
            has_stopped.set()
        self._join()
        (self.directory / "corrected failover").touch()
        self._world.operator.admin.acknowledge_all("judge", upto_ms=time.time_ns() // 10**6, branch=self._name)

    def _sell_seat_and_fail(self, failover: Failover) -> None:
        number = next(self._numbers)
        gate = PartnerPayload(is_refused=False, awaits="paid")
        txid = TxId.new()
        sale = self._spawn(self._submit, number, "seat", None, gate, txid=txid, timeout=60, wait="decided")
        vote = self._poll(lambda: self._has_voted(txid) and self._find_vote(number), 30)
        assert vote, "no instance has voted for the seat"
        if failover.loses == "commit":
            (self.directory / "paid").touch()
            self._poll(lambda: self._store.read_books()[1][-1:] != [vote.id] and sale.done(), 30)
            self._sleep(0.5)
        self._store.fail()
        if failover.voter_dies:
            self._fleet.instances[vote.instance].kill()
            if not self._fleet.list_serving():
                self._spawn(self._fleet.start)
        (self.directory / "paid").touch()
        assert sale.result() == "committed", f"the seat was not sold: {self.history.orders[-1]}"

    def _has_voted(self, txid: TxId) -> bool:
        votes = self._world.operator.admin.why(txid, timeout=30).votes
        return any(each.branch == self._name and each.vote == "yes" for each in votes)

    def _order_seats(self, has_stopped: threading.Event) -> None:
        while not has_stopped.wait(0.2):
            self._submit(next(self._numbers), "seat")


def _needs_partner(event: Event) -> bool:
    match event:
        case Duplicates() | Stuck(function="cancel") | Stall(function="cancel") | Kill(inside="cancel"):
            return True
    return False

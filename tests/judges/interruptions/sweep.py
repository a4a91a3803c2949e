"""The program that interrupts the shops. It prints each fault, and exits with 1 if there is any.

After each interruption, a write outside any block must be stored or fail loudly, and orders must work again. At the
end, each order is complete or absent, its locks are free, and no transaction is open.
"""

import argparse
import asyncio
import faulthandler
import gc
import inspect
import itertools
import logging
import os
import random
import re
import sys
import threading
import time
import warnings
from collections import Counter
from contextlib import suppress
from typing import Any

import raftcoord
from raftcoord import testing
from raftcoord.databases import drivers
from raftcoord.databases.protocols import Statement
from tests.judges.interruptions import shops
from tests.judges.interruptions.points import CANCELLATIONS, EXCEPTIONS, Interrupter, describe
from tests.judges.interruptions.shops import Order, Shop
from tests.support.until import Stopwatch, until


class SoldOutError(Exception):
    pass


def refuse() -> None:
    raise SoldOutError


def accept() -> None:
    pass


class Sweep:
    def __init__(self, urls: dict[str, str], options: argparse.Namespace) -> None:
        self.faults: list[str] = []
        self._options = options
        self._loop = asyncio.new_event_loop()
        self._auditors = [drivers.connect(url) for url in urls.values()]
        self._numbers = itertools.count()
        self._place, self._watch = "the start", Stopwatch()
        self._places: dict[int, str] = {}
        """The latest interruption at the time of each order."""
        self._reported: dict[int, bool] = {}
        """Whether each order has committed, if the application received its outcome."""
        self._errors: list[BaseException] = []
        self._swept: set[Any] = set()
        self._query("CREATE TABLE orders (n INT)")
        self._query("CREATE TABLE notes (n INT PRIMARY KEY)")
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        threading.Thread(target=self._exit_if_stuck, daemon=True).start()

    def _exit_if_stuck(self) -> None:
        while not self._watch.is_past(90):
            time.sleep(1)
        print(f"stuck after {self._place}", flush=True)
        faulthandler.dump_traceback()
        os._exit(1)

    def _query(self, sql: str) -> list[list[int]]:
        statement = Statement(sql, reads=True, outside=True)
        return [[row[0] for row in each.execute(statement).rows] for each in self._auditors]

    def finish(self, result: Any) -> Any:
        return asyncio.run_coroutine_threadsafe(result, self._loop).result() if inspect.iscoroutine(result) else result

    def _buy(self, shop: Shop, in_savepoint: Any, interrupter: Interrupter | None = None) -> BaseException | None:
        order = Order(next(self._numbers), in_savepoint, interrupter)
        self._places[order.number] = self._place
        try:
            if interrupter is None:
                self.finish(shop.buy(order))
            elif inspect.iscoroutinefunction(shop.buy):
                self.finish(interrupter.wait(shop.buy(order)))
            else:
                interrupter.call(lambda: shop.buy(order))
        except BaseException as error:
            if in_savepoint is refuse or isinstance(error, raftcoord.Aborted | raftcoord.Unavailable):
                self._reported[order.number] = False
            return error
        self._reported[order.number] = True
        return None

    def _buy_until_done(self, shop: Shop, in_savepoint: Any, interrupter: Interrupter | None = None) -> None:
        def attempt() -> bool:
            if isinstance(error := self._buy(shop, in_savepoint, interrupter), SoldOutError | None):
                return True
            self._drop_errors()
            self.finish(shop.recover())
            raise error

        until(attempt, f"orders work after {self._place}")

    def _drop_errors(self) -> None:
        """Finalize the generators that an interruption has abandoned. The worst time is inside a later savepoint."""
        self._errors.clear()
        gc.collect()

    def _try_point(self, shop: Shop, in_savepoint: Any, interrupter: Interrupter) -> None:
        self._errors.extend(filter(None, [self._buy(shop, in_savepoint, interrupter)]))
        number = next(self._numbers)
        try:
            self.finish(shop.write_outside(f"INSERT INTO notes VALUES ({number})"))
        except Exception:
            self.finish(shop.recover())
        else:
            assert all(self._query(f"SELECT n FROM notes WHERE n = {number}")), f"a write is lost after {self._place}"
        self._buy_until_done(shop, self._drop_errors)

    def run(self, name: str, shop: Shop) -> None:
        """Interrupt an order that commits and one that rolls back, at the points that related shops did not have."""
        options, is_async = self._options, inspect.iscoroutinefunction(shop.buy)
        family = shops.ClientShop if isinstance(shop, shops.ClientShop) else type(shop)
        trials, labels, fired = {}, Counter[str](), 0
        for ending in (accept, refuse):
            self._place, self._watch = f"the start of {name}", Stopwatch()
            self._buy_until_done(shop, ending)
            self._buy_until_done(shop, ending, recorder := Interrupter())
            assert recorder.passed
            for point in [each for each in recorder.passed if is_async or (family, each) not in self._swept]:
                self._swept.add((family, point))
                where = f"{name}, {ending.__name__}, {f'await {point}' if is_async else describe(point)}"
                label = re.sub(r":\d+", "", where)  # without line numbers, so that an edit rarely changes the sample
                labels[label] += 1
                chance = random.Random(f"{options.seed} {label} {labels[label]}")
                kinds = chance.sample(CANCELLATIONS if is_async else EXCEPTIONS, options.kinds)
                if chance.randrange(options.part[1]) == options.part[0] and re.search(options.match, where):
                    trials |= {chance.random(): (where, ending, point, kind) for kind in kinds}
        gc.collect()
        gc.freeze()  # this keeps the collections cheap
        for where, ending, point, kind in map(trials.get, sorted(trials)[: options.sample]):
            self._place, self._watch = f"{getattr(kind, '__name__', kind)} in {where}", Stopwatch()
            self._try_point(shop, ending, interrupter := Interrupter(point, kind))
            fired += interrupter.has_fired
        print(f"{name}: {labels.total()} points, {fired} interruptions", flush=True)

    def _find_wrong_orders(self, client: raftcoord.Client) -> list[str]:
        paid = Counter(number for key, number in shops.CHARGES.copy().items() if key not in shops.REFUNDS)
        books = [*map(Counter, self._query("SELECT n FROM orders")), paid, Counter(shops.MAILS.copy())]
        locked = set(map(int, re.findall(r"order-(\d+)", str(client.admin.held_locks().rows))))
        wrong = [f"a lock is held after {self._places[number]}" for number in locked]
        for number, place in self._places.items():
            found, reported = [each[number] for each in books], self._reported.get(number)
            if set(found) not in ([{0}, {1}] if reported is None else [{reported}]):
                wrong.append(f"rows, charges and mails are {found}, and success is {reported}, after {place}")
        return wrong

    def audit(self, client: raftcoord.Client) -> None:
        self._place, self._watch = "the last order", Stopwatch()
        with suppress(AssertionError):
            until(lambda: time.sleep(0.5) or not self._find_wrong_orders(client), seconds=self._options.patience)
        self.faults += self._find_wrong_orders(client)
        print(*self.faults[:40] or ["the books are exact"], sep="\n", flush=True)
        if not self.faults:
            self._query("DROP TABLE orders")  # this waits for open and prepared transactions


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("urls", nargs="+", help="one or two empty databases")
    parser.add_argument("--shops", nargs="+", default=list(shops.SHOPS), choices=list(shops.SHOPS))
    parser.add_argument("--sample", type=int, default=sys.maxsize, help="interruptions per spelling (default: all)")
    parser.add_argument("--kinds", type=int, default=len(EXCEPTIONS), help="kinds of interruption per point")
    parser.add_argument("--match", default="", help="only points whose description has this regular expression")
    parser.add_argument("--patience", type=float, default=60, help="seconds for the worker and resolver to finish")
    parser.add_argument("--part", type=int, nargs=2, default=(0, 1), metavar=("INDEX", "COUNT"))
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    logging.disable()
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda _: None
    gc.disable()  # otherwise finalizers would add points at random
    urls = dict(zip(("default", "other"), options.urls, strict=False))
    sweep, given = Sweep(urls, options), {"resources": urls, "home": "default", "undo_after": 1}
    with testing.cluster(urls) as cluster:
        os.environ["RAFTCOORD_URL"] = f"raftcoord://{cluster.addresses[0]}"
        client = raftcoord.Client.from_env(worker=True, **given)
        async_client = sweep.finish(raftcoord.AsyncClient.from_env(worker=False, **given).__aenter__())
        shops.set_up_django(urls, UNDO_AFTER=1, WORKER=False)
        for name, is_block in itertools.product(options.shops, (False, True)):
            shop = shops.SHOPS[name](async_client if name.startswith("async") else client, urls, is_block=is_block)
            try:
                sweep.run(f"{name} {'block' if is_block else 'function'}", shop)
            except AssertionError as fault:
                sweep.faults.append(str(fault))
                print(fault, flush=True)
        sweep.audit(client)
        if sweep.faults:
            os._exit(1)  # a blocked thread could prevent the cleanup
        client.close()
    os._exit(0)


if __name__ == "__main__":
    main()

"""Runs sales in the project that test_flash_sale.py writes, and checks the stock, the orders and the charges.

python -m tests.steps.manual.flash_sale RECIPE FRAMEWORK DATABASE_URL
"""

import functools
import itertools
import multiprocessing
import os
import signal
import sys
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from typing import Any

import raftcoord
from raftcoord.steps.jobs.runner import StepWorker
from tests.support.keys import uuid_for
from tests.support.until import until

POPULAR, OTHER, EMPTY = 101, 102, 103
kill_at: list[str] = []
"""The process is killed when it has passed these points in order."""
provider_responds = threading.Event()
urlpatterns: list[Any] = []


def reach(point: str) -> None:
    if kill_at[:1] == [point]:
        del kill_at[0]
        if not kill_at:
            os.kill(os.getpid(), signal.SIGKILL)


def with_points(commit: Callable[..., None]) -> Callable[..., None]:
    def wrapped(*arguments: Any) -> None:
        reach("writing-hold")
        commit(*arguments)
        reach("wrote-hold")

    return wrapped


@raftcoord.step(name="sale-charge")
def charge(key: str, card: str, cents: int) -> str:
    if card == "declined":
        raise raftcoord.Refused("declined")
    Path(f"{key}.charge").write_text(card)
    reach("charged")
    if card == "slow":
        provider_responds.wait()
    return key


@charge.undo
def refund(key: str, charge_id: str) -> None:
    Path(f"{charge_id}.refund").touch()


def count_charges(card: str) -> int:
    return sum(path.read_text() == card for path in Path().glob("*.charge"))


class DjangoShop:
    def __init__(self) -> None:
        import django
        import pymysql
        from django.conf import settings
        from django.db import connections
        from django.test import Client
        from django.urls import path

        from raftcoord.django import runtime

        pymysql.install_as_MySQLdb()
        settings.configure(
            SECRET_KEY="test",
            ALLOWED_HOSTS=["testserver"],
            ROOT_URLCONF=__name__,
            INSTALLED_APPS=["raftcoord.django", "shop"],
            DATABASES=import_module("databases").DATABASES,
            RAFTCOORD={"WORKER": False},
        )
        django.setup()
        urlpatterns.append(path("<int:item>", import_module("shop.views").buy))
        self.models, self.client = import_module("shop.models"), runtime.client
        self._connections, self._browser = connections, Client
        if "holds" in connections:
            connections["holds"].commit = with_points(connections["holds"].commit)

    def create(self, rows: list[Any]) -> None:
        from django.core.management import call_command

        call_command("migrate", run_syncdb=True, verbosity=0)
        type(rows[0]).objects.bulk_create(rows)
        self._connections.close_all()

    def read(self, model: Any) -> list[Any]:
        return list(model.objects.all())

    def buy(self, item: int, key: str, card: str) -> bool:
        response = self._browser().post(f"/{item}", {"card": card}, headers={"Idempotency-Key": uuid_for(key)})
        assert response.status_code in (201, 409), response.content
        return bool(response.status_code == 201)


class SqlalchemyShop:
    def __init__(self, url: str) -> None:
        from sqlalchemy import create_engine
        from sqlalchemy.orm import sessionmaker

        from raftcoord.integrations.sqlalchemy import Session, attach

        self.models, engine_url = import_module("shop.models"), import_module("db").URL
        self.client = functools.cache(lambda: raftcoord.Client.from_env(resources={"shop": url}))
        self._sessions = sessionmaker(attach(create_engine(engine_url), "shop"), class_=Session, timeout=30)
        self._plain_engine = create_engine(engine_url)
        self._plain_sessions = sessionmaker(self._plain_engine)
        if engine := getattr(self.models, "holds_engine", None):
            engine.dialect.do_commit = with_points(engine.dialect.do_commit)

    def create(self, rows: list[Any]) -> None:
        self.models.Base.metadata.create_all(self._plain_engine)
        with self._plain_sessions.begin() as session:
            session.add_all(rows)
        self._plain_engine.dispose()

    def read(self, model: Any) -> list[Any]:
        with self._plain_sessions() as session:
            return list(session.query(model))

    def buy(self, item: int, key: str, card: str) -> bool:
        def work(session: Any) -> None:
            if not self.models.take_unit(session, item):
                raise raftcoord.Refused("sold out")
            session.add(self.models.Order(item=item, charge=session.step(charge, card, 950)))

        try:
            with self._sessions(client=self.client()) as session:
                session.run(work, key=key)
        except raftcoord.Refused:
            return False
        return True


Shop = DjangoShop | SqlalchemyShop


def kill_buyer(shop: Shop, item: int, points: str, card: str = "") -> None:
    def buy() -> None:
        kill_at.extend(points.split())
        shop.buy(item, f"killed-{item}", card or f"card-{item}")
        reach("committed")

    process = multiprocessing.get_context("fork").Process(target=buy)
    process.start()
    process.join()
    assert process.exitcode == -signal.SIGKILL, points


def check_concurrent_payments(shop: Shop) -> None:
    assert not shop.buy(POPULAR, "declined", "declined")
    with ThreadPoolExecutor(4) as pool:
        try:
            buyers = [pool.submit(shop.buy, POPULAR, key, "slow") for key in ("a", "a", "b", "c")]
            until(lambda: count_charges("slow") == 3, "three concurrent payments")
            assert not shop.buy(POPULAR, "late", "late")
            assert shop.buy(OTHER, "other", "visa")
        finally:
            provider_responds.set()
    assert all(buyer.result() for buyer in buyers)
    assert (count_charges("slow"), count_charges("late")) == (3, 0)


def main(recipe: str, framework: str, url: str) -> None:
    warnings.simplefilter("error", RuntimeWarning)
    shop = DjangoShop() if framework == "django" else SqlalchemyShop(url)
    models, has_holds = shop.models, recipe == "holds"
    points = ["charged", "writing-hold", "wrote-hold"] if has_holds else ["charged"]
    stories = [*itertools.product(points, ("retries", "leaves")), ("charged", "has a rival"), ("committed", "retries")]
    stock = {OTHER: 1, POPULAR: 3, EMPTY: 0} | {item: 1 for item, _ in enumerate(stories, 1)}
    if has_holds:
        shop.create([models.Stock(item=item, amount=amount) for item, amount in stock.items()])
        kill_buyer(shop, EMPTY, "wrote-hold")
        kill_buyer(shop, OTHER, "wrote-hold wrote-hold", "declined")  # in the undo, which is then repeated
    else:
        shop.create([models.Unit(item=item) for item, amount in stock.items() for _ in range(amount)])
    for item, (point, _) in enumerate(stories, 1):
        kill_buyer(shop, item, point)  # forks, so it comes before this process has connections or threads

    for item, (_, buyer) in enumerate(stories, 1):
        retry = functools.partial(shop.buy, item, f"killed-{item}", f"card-{item}")
        rival = functools.partial(shop.buy, item, "rival", "visa")
        if buyer == "leaves":
            continue
        if buyer == "retries":
            assert retry()
        elif has_holds:
            assert (rival(), retry()) == (False, True)
        else:
            until(rival, "the rollback")
            assert not retry()
        assert count_charges(f"card-{item}") == 1
    check_concurrent_payments(shop)

    home = shop.client()._settings.home
    assert home is not None
    assert StepWorker(home).run_pending() == []
    if has_holds:
        for hold in shop.read(models.Hold):
            assert bool(models.reserve.function(hold.key, hold.item)) == hold.taken  # a delayed call
        assert {hold.item for hold in shop.read(models.Hold)} == set(stock)
        assert min(row.amount for row in shop.read(models.Stock)) == 0
        left = [row.item for row in shop.read(models.Stock) for _ in range(row.amount)]
    else:
        left = [unit.item for unit in shop.read(models.Unit)]
    assert sorted(left) == [item for item, (_, buyer) in enumerate(stories, 1) if buyer == "leaves"], left
    orders = shop.read(models.Order)
    units = left + [order.item for order in orders]
    assert {item: units.count(item) for item in stock} == stock
    paid = [path.stem for path in Path().glob("*.charge") if not path.with_suffix(".refund").exists()]
    assert sorted(paid) == sorted(order.charge for order in orders)
    shop.client().close()


if __name__ == "__main__":
    main(*sys.argv[1:])

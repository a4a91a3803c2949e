"""The Django shop under gunicorn, with two PostgreSQL servers and three nodes.

python -m tests.django.trials kills [ORDERS [KILLS]]   orders while workers, the leader and a database are killed
python -m tests.django.trials speed [SECONDS]          next to a shop with RemoteStep; a charge takes SECONDS
python -m tests.django.trials keys [COUNT]             next to a shop that has COUNT stored keys
"""

from __future__ import annotations

import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from statistics import median
from typing import Any
from uuid import uuid4

import psycopg

from raftcoord import Client, Config
from raftcoord.databases.resource_config import ResourceConfig
from raftcoord.processes.local_cluster import LocalCluster, write_local_config
from raftcoord.processes.ports import free_ports
from raftcoord.tools.database_servers import DatabaseServer, children_of
from tests.django.example import Example, entry
from tests.support.until import until

ITEMS, AMOUNT, BUYERS = 50, 100_000, 6
CLI = ("-c", "from raftcoord_cli.entry import main; main()")

REMOTE_VIEW = """
from django.db import connection
from raftcoord import outbox
from shop.views import F, Item, JsonResponse, Order, SoldOut, atomic, tx

@atomic("default", "stock")
def remote(request):
    item = request.POST["item"]
    assert outbox.is_new(connection.connection, "shop", request.headers["Idempotency-Key"])
    if not Item.objects.using("stock").filter(name=item, amount__gt=0).update(amount=F("amount") - 1):
        raise SoldOut
    order = Order.objects.create(item=item, charge=tx.call("card", {"card": request.POST["card"], "cents": 500}))
    outbox.put(connection.connection, "mail", str(order.id), {"order": order.id})
    return JsonResponse({"order": order.id}, status=201)

urlpatterns.append(path("remote", remote))
"""
REMOTE_STEP = """
from raftcoord.participants.steps import RemoteStep
from shop import provider

class Card(RemoteStep):
    def do(self, txid, payload):
        return provider.charge(**payload, idempotency_key=str(txid))

    def undo(self, txid, payload, result):
        provider.refund(result or self.do(txid, payload), idempotency_key=f"{txid}-undo")
"""


class RunningShop(ExitStack):
    """All processes of the shop, from ``start`` until the end of the ``with`` block."""

    def start(self, charge_s: float) -> None:
        directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.servers: dict[str, DatabaseServer] = {}
        for alias in ("default", "stock"):
            server = self.servers[alias] = DatabaseServer("postgresql", durable=True)
            self.callback(server.stop)
            server.start()
        self.urls = {alias: server.make("shop") for alias, server in self.servers.items()}
        resources = tuple(ResourceConfig.of_program(*each) for each in self.urls.items())
        self.file = directory / "cluster.yaml"
        self.file.write_text(replace(write_local_config(directory), resources=resources).to_yaml())
        kept = {"CONN_MAX_AGE": 600, "CONN_HEALTH_CHECKS": True}
        databases = {alias: entry(server, "shop") | kept for alias, server in self.servers.items()}
        self.project = Example(directory, DATABASES=databases, RAFTCOORD={"CONFIG": str(self.file), "UNDO_AFTER": 20})
        self.project.append("urls", REMOTE_VIEW)
        self.project.migrate()
        self.sql("stock", f"INSERT INTO shop_item SELECT n, {AMOUNT} FROM generate_series(1, {ITEMS}) n")
        self.cluster = LocalCluster(Config.load(self.file), throwaway=True)
        self.callback(self.cluster.stop_all)
        self.cluster.start_all()
        self.cluster.start_resolver()
        self.port, provider_port = free_ports(2)
        self.project.environment["PROVIDER_URL"] = f"http://127.0.0.1:{provider_port}"
        self.spawn("provider", "mock_provider.py", str(provider_port), str(charge_s))
        options = ("--bind", f"127.0.0.1:{self.port}", "--workers", "2", "--threads", "4", "--preload")
        self.web = self.spawn("web", "-m", "gunicorn", *options, "shop.wsgi")
        until(lambda: self.post("first", "declined", 1)[0] == 402, "the shop answers")

    def spawn(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        path = self.project.path
        with (path / f"{name}.out").open("w") as out, (path / f"{name}.log").open("w") as log:
            command = [sys.executable, *arguments]
            process = subprocess.Popen(command, cwd=path, env=self.project.environment, stdout=out, stderr=log)
        self.callback(self.enter_context(process).terminate)
        return process

    def sql(self, alias: str, text: str) -> list[Any]:
        with psycopg.connect(self.urls[alias], autocommit=True) as connection:
            cursor = connection.execute(text)
            return cursor.fetchall() if cursor.description else []

    def post(self, key: str, card: str, item: int, path: str = "/orders") -> tuple[int, bytes]:
        """The status and the body. The status is 0 if the connection was lost."""
        headers = {"Idempotency-Key": key, "Content-Type": "application/x-www-form-urlencoded"}
        with suppress(OSError, HTTPException), closing(HTTPConnection("127.0.0.1", self.port, timeout=60)) as web:
            web.request("POST", path, f"card={card}&item={item}", headers)
            response = web.getresponse()
            return response.status, response.read()
        return 0, b""

    def provided(self, action: str) -> list[dict[str, Any]]:
        lines = map(json.loads, (self.project.path / "provider.out").read_text().splitlines())
        return [line for line in lines if line["action"] == action and line["id"]]

    def kill(self, victim: str, rng: random.Random) -> None:
        if victim == "worker":
            os.kill(rng.choice(until(lambda: children_of(self.web.pid))), signal.SIGKILL)
        elif victim == "leader":
            with Client.from_config(self.file) as client:
                leader = until(lambda: client.node_info()["leader"])
            self.cluster.kill(leader)
            self.cluster.start(leader)
        else:
            self.servers[victim].kill()
            self.servers[victim].start()

    def is_finished(self) -> bool:
        unfinished = "SELECT 1 FROM raftcoord.rc_{} WHERE arguments IS NOT NULL LIMIT 1"
        is_prepared = any(self.sql(alias, "SELECT 1 FROM pg_prepared_xacts") for alias in self.urls)
        return not is_prepared and not any(self.sql("default", unfinished.format(each)) for each in ("steps", "tasks"))

    def rate(self, path: str, seconds: float = 4.0) -> float:
        """Orders per second. Afterwards it waits for their confirmations."""
        end = time.monotonic() + seconds

        def buy(item: int) -> int:
            for count in itertools.count():
                if time.monotonic() > end:
                    return count
                assert self.post(str(uuid4()), "visa", item + 1, path)[0] == 201

        with ThreadPoolExecutor(BUYERS) as pool:
            count = sum(pool.map(buy, range(BUYERS)))
        rate = count / (time.monotonic() - end + seconds)
        until(lambda: [(len(self.provided("mail")),)] == self.sql("default", "SELECT count(*) FROM shop_order"))
        return rate


def kills(orders: float = 1000, count: float = 30) -> dict[str, Any]:
    """Every fifth customer sends two requests at once. A fifth give up after a failure, and the others retry."""
    statuses: list[int] = []
    answers: list[tuple[str, int]] = []
    served: list[int] = []

    def send(number: int) -> None:
        card = f"card-{number}"
        for _ in range(1 if number % 5 == 1 else 200):
            status, body = shop.post(card, card, number % ITEMS + 1)
            statuses.append(status)
            if status == 201:
                answers.append((card, json.loads(body)["order"]))
                return
            threading.Event().wait(0.3)
        assert number % 5 == 1, f"{card} got no order"

    def customer(number: int) -> None:
        with ThreadPoolExecutor(2) as clicks:
            list(clicks.map(send, [number] * (2 if number % 5 == 0 else 1)))
        served.append(number)

    cycle = itertools.cycle(("worker", "leader", "worker", "default", "worker", "stock"))
    victims, rng = list(itertools.islice(cycle, int(count))), random.Random(48)
    with RunningShop() as shop:
        shop.start(0.2)
        with ThreadPoolExecutor(BUYERS) as pool:
            results = pool.map(customer, range(int(orders)))
            for done, victim in enumerate(victims, 1):
                until(lambda done=done: len(served) >= orders * done / (count + 1), "orders continue", 120)
                threading.Event().wait(rng.uniform(0, 0.25))
                shop.kill(victim, rng)
            list(results)
        until(shop.is_finished, "all undos and tasks are done", 120)
        summary = _audit(shop, answers)
    return {"kills": dict(Counter(victims)), "responses": dict(Counter(statuses)), **summary}


def _audit(shop: RunningShop, answers: list[tuple[str, int]]) -> dict[str, int]:
    cards = {each["id"]: each["card"] for each in shop.provided("charge")}
    refunded = [each["charge"] for each in shop.provided("refund")]
    stored = dict(shop.sql("default", "SELECT id, charge FROM shop_order"))
    assert sorted([*stored.values(), *refunded]) == sorted(cards), "each charge has either one order or one refund"
    assert all(cards[stored[order]] == card for card, order in answers), "each response names the customer's order"
    assert sorted(each["order"] for each in shop.provided("mail")) == sorted(stored), "each order has one mail"
    sold = shop.sql("stock", f"SELECT name, {AMOUNT} - amount FROM shop_item WHERE amount < {AMOUNT}")
    assert dict(sold) == dict(shop.sql("default", "SELECT item, count(*) FROM shop_order GROUP BY item"))
    assert len({cards[each] for each in stored.values()}) == len(stored), "no customer has two orders"
    twice = len(cards) - len(set(cards.values()))
    return {"orders": len(stored), "charges": len(cards), "refunds": len(refunded), "charged twice": twice}


def _compared(first: tuple[RunningShop, str], second: tuple[RunningShop, str]) -> dict[str, Any]:
    """The medians of seven alternating pairs, after one for warming up."""
    pairs = [[shop.rate(path) for shop, path in (first, second)] for _ in range(8)][1:]
    ratios = sorted(round(one / other, 2) for one, other in pairs)
    rates = [round(median(each), 1) for each in zip(*pairs, strict=True)]
    return {"orders/s": rates, "ratio": median(ratios), "range": [ratios[0], ratios[-1]]}


def speed(charge_s: float = 0.0) -> dict[str, Any]:
    with RunningShop() as shop:
        shop.start(charge_s)
        shop.project.append("card", f"{REMOTE_STEP}\ncard = Card('card', {shop.urls['default']!r})")
        shop.project.run(*CLI, "outbox", "init", "default", "-c", str(shop.file))
        mail = f"mail={shop.project.environment['PROVIDER_URL']}/mail"
        shop.spawn("card", *CLI, "worker", "-c", str(shop.file), "--participant", "card=shop.card:card", "--to", mail)
        until(lambda: shop.post(str(uuid4()), "visa", 1, "/remote")[0] == 201, "the participant answers")
        return _compared((shop, "/orders"), (shop, "/remote"))


def keys(count: float = 1_000_000) -> dict[str, Any]:
    """Each stored key also has its finished step and task."""
    due, rows = f"{time.time_ns() // 10**6 + 10**8} + n", f"FROM generate_series(1, {int(count)}) n"
    key, txid = "md5(n::text), ''", "lpad(to_hex(n), 32, '0')"
    job = f"{txid}, {key}, 'old', NULL, '{{}}', '', {txid}, 0, {due}, 0, NULL".format
    with RunningShop() as empty, RunningShop() as full:
        empty.start(0)
        full.start(0)
        for table, values in {
            "keys": f"{key}, repeat('f', 64), {txid}, repeat('00', 80), 0, {due}",
            "steps": f"{job('committed')}, 1, repeat('d', 64), NULL, 0",
            "tasks": job("done"),
        }.items():
            full.sql("default", f"INSERT INTO raftcoord.rc_{table} SELECT {values} {rows}")
        for statement in ("VACUUM ANALYZE", "CHECKPOINT"):
            full.sql("default", statement)
        return _compared((empty, "/orders"), (full, "/orders"))


if __name__ == "__main__":
    trial = {"kills": kills, "speed": speed, "keys": keys}.get("".join(sys.argv[1:2])) or sys.exit(__doc__)
    print(json.dumps(trial(*map(float, sys.argv[2:]))))

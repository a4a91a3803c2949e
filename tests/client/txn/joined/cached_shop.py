"""A joined Django view with a lock and django-cachalot, over a SQLite file in the current directory."""

import asyncio
import contextlib
import contextvars
import sqlite3
from pathlib import Path
from typing import Any

import django
from django.conf import settings
from django.core.cache import cache
from django.db import models, transaction
from django.http import HttpResponse
from django.test import RequestFactory

import raftcoord.testing
from raftcoord import NotLocked
from raftcoord.client.txn.nesting import get_open_txid


def main() -> None:
    with contextlib.closing(sqlite3.connect("stock.db")) as connection:
        connection.executescript("CREATE TABLE items (id INTEGER PRIMARY KEY, amount); INSERT INTO items VALUES (1, 9)")
    databases = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "stock.db"}}
    settings.configure(INSTALLED_APPS=["cachalot"], DATABASES=databases, RAFTCOORD={"DATABASES": {"default": "stock"}})
    django.setup()
    from raftcoord.django import atomic, runtime

    class Item(models.Model):
        amount = models.IntegerField()

        class Meta:
            app_label, db_table = "shop", "items"

    @atomic(join=True, timeout=60)
    def take(request: Any) -> Any:
        Item.objects.update(amount=Item.objects.get().amount - 1)
        transaction.on_commit(lambda: cache.delete("amount"))
        return HttpResponse()

    def post(headers: dict[str, str]) -> Any:
        with client.lock("item"):
            return take(RequestFactory().post("/", headers=headers))

    def amounts() -> tuple[int, int]:
        return Item.objects.get().amount, cache.get_or_set("amount", lambda: Item.objects.get().amount)

    async def get_txid() -> str | None:
        return get_open_txid()

    async def order() -> None:
        assert get_open_txid() is not None
        assert await asyncio.create_task(get_txid()) is None

    async def order_in_block() -> None:
        async with atomic(timeout=60):
            await order()

    with raftcoord.testing.cluster({"stock": f"sqlite:///{Path.cwd()}/stock.db"}) as cluster:
        client = cluster.client()
        vars(runtime)["client"] = lambda: client
        with client.transaction(timeout=60) as tx:
            tx.http("stock", post)
            assert amounts() == (9, 9)
            with contextlib.suppress(NotLocked):
                contextvars.Context().run(client.lock("item", timeout=0.05).acquire)  # outside the transaction
                raise AssertionError("the lock was released before the commit")
        with client.lock("item", timeout=60):
            assert amounts() == (8, 8)
        asyncio.run(atomic(timeout=60)(order)())
        asyncio.run(order_in_block())


if __name__ == "__main__":
    main()

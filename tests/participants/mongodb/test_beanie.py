"""Unchanged Beanie models join the participant's transactions."""

import asyncio
import threading
from contextlib import closing
from typing import Annotated, Any

import pymongo
import pytest

from raftcoord import LocalProtocolError, testing
from raftcoord.participants.mongodb import sessions
from raftcoord.participants.serve import serve_in_thread
from tests.participants.mongodb.support import NO_BEANIE, ModelShop, Server, check_models
from tests.support.until import async_until, until

beanie = pytest.importorskip("beanie", reason=NO_BEANIE)


class Product(beanie.Document):
    left: int

    class Settings:
        name = "products"


class Order(beanie.Document):
    number: Annotated[int, beanie.Indexed(unique=True)]

    class Settings:
        name = "beanie_orders"


class AsyncShop(ModelShop):
    async def reserve(self, db: Any, number: int) -> None:  # type: ignore[override]
        (product,) = await Product.find_all().to_list()
        self.after_read()
        product.left -= 1
        await product.save()
        await Order(number=number).save()
        self.after_write()

    async def confirm(self, db: Any, number: int) -> None:  # type: ignore[override]
        await db.sales.insert_one({"number": number})

    async def cancel(self, db: Any, number: int) -> None:  # type: ignore[override]
        await Product.find_all().inc({Product.left: 1})
        await Order.find(Order.number == number).delete()


def test_beanie(server: Server) -> None:
    async def application() -> None:
        loop = asyncio.get_running_loop()
        async with pymongo.AsyncMongoClient[Any](server.url) as client:
            await beanie.init_beanie(client.shop, document_models=[Product, Order])
            with pytest.raises(LocalProtocolError, match="create the participant in another thread"):
                AsyncShop("shop", client.shop, loop=loop)
            with closing(await asyncio.to_thread(AsyncShop, "shop", client.shop, loop=loop)) as shop:
                await asyncio.to_thread(check_models, shop, server.db, "beanie_orders")
            assert await Order.count() == 2

    asyncio.run(application())


@pytest.mark.parametrize(
    "stops", ["in a thread", pytest.param("in the loop", marks=pytest.mark.nightly), "after the loop"]
)
def test_beanie_is_served_from_the_application_loop(
    stops: str, server: Server, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sessions, "_HEARTBEAT_S", 0.1)
    server.db.products.insert_one({"left": 100})

    async def application() -> Any:
        loop = asyncio.get_running_loop()
        async with pymongo.AsyncMongoClient[Any](server.url) as mongo:
            await beanie.init_beanie(mongo.shop, document_models=[Product, Order])
            stop = serve_in_thread(lambda: AsyncShop("shop", mongo.shop, loop=loop), "shop", cluster.config)
            await async_until(lambda: asyncio.to_thread(lambda: client.admin.participants()))
            assert await asyncio.to_thread(client.submit, {"shop": 1}, wait="completed")
            await async_until(lambda: mongo.shop.raftcoord_instances.find_one({"beats": {"$gt": 1}}))
            if stops == "in a thread":
                await asyncio.to_thread(stop)
            elif stops == "in the loop":
                stop()
        return stop

    with testing.cluster() as cluster, cluster.client() as client:
        asyncio.run(application())()
    until(lambda: not [each for each in threading.enumerate() if "shop" in each.name])
    assert (server.db.sales.distinct("number"), caplog.text) == ([1], "")

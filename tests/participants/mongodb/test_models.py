"""Unchanged MongoEngine, Beanie and Django models join the participant's transactions."""

import asyncio
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from typing import Annotated, Any

import beanie
import mongoengine
import pymongo
import pytest

from raftcoord import LocalProtocolError, StorageError, TxId, testing
from raftcoord._internal.user_code import start_in_thread
from raftcoord.participants.mongodb import VoteNo, sessions
from raftcoord.participants.serve import serve_in_thread
from raftcoord.types import Vote
from tests.participants.mongodb.support import ModelShop, Scripted, Server, check_models
from tests.support.until import async_until, until


@pytest.fixture
def engine_db(server: Server) -> Iterator[Any]:
    mongoengine.connect(host=server.url, uuidRepresentation="standard")
    yield mongoengine.get_db()
    mongoengine.disconnect()


def test_mongoengine(server: Server, engine_db: Any) -> None:
    class Products(mongoengine.Document):
        left = mongoengine.IntField()

    class EngineOrders(mongoengine.Document):
        number = mongoengine.IntField(unique=True)

    class Shop(ModelShop):
        def reserve(self, db: Any, number: int) -> None:
            product = Products.objects.get()
            self.after_read()
            product.left -= 1
            product.save()
            EngineOrders(number=number).save()
            self.after_write()

        def cancel(self, db: Any, number: int) -> None:
            Products.objects.update(inc__left=1)
            EngineOrders.objects(number=number).delete()

    EngineOrders.ensure_indexes()
    with closing(Shop("shop", engine_db)) as shop:
        check_models(shop, server.db, "engine_orders")


def test_mongoengine_cannot_create_indexes_or_estimate_counts_in_a_function(server: Server, engine_db: Any) -> None:
    class Coupons(mongoengine.Document):
        code = mongoengine.IntField(unique=True)

    with closing(Scripted("shop", engine_db)) as shop:
        assert "reserve failed" in shop.vote(lambda db: Coupons(code=1).save()).reason
        Coupons.ensure_indexes()
        assert shop.vote(lambda db: Coupons(code=1).save())
        assert "duplicate key" in shop.vote(lambda db: Coupons(code=1).save()).reason
        assert "reserve failed" in shop.vote(lambda db: Coupons.objects.count()).reason
        assert shop.vote(lambda db: Coupons.objects(code=1).count())


@pytest.mark.slow("it starts Django")
def test_django(server: Server) -> None:
    subprocess.run([sys.executable, "-m", "tests.participants.mongodb.django_models", server.url], check=True)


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


def test_loop_that_ends_during_reserve_gives_no_vote(server: Server) -> None:
    async def application() -> tuple[AsyncShop, Any]:
        loop, entered = asyncio.get_running_loop(), asyncio.Event()

        class Shop(AsyncShop):
            async def reserve(self, db: Any, number: int) -> None:  # type: ignore[override]
                entered.set()
                await asyncio.Event().wait()

        shop = await asyncio.to_thread(Shop, "shop", mongo.shop, loop=loop)
        vote = start_in_thread(lambda: shop.prepare(TxId.new(), 1))
        await asyncio.wait_for(entered.wait(), 60)
        return shop, vote

    mongo = pymongo.AsyncMongoClient[Any](server.url)
    with asyncio.Runner() as runner:
        shop, vote = runner.run(application())
        with closing(shop), pytest.raises(StorageError, match="event loop of the MongoDB client has stopped"):
            vote.result(30)
        runner.run(mongo.close())


def vote_on(server: Server, reserve: Callable[[Any], Awaitable[None]], *, times: int = 1) -> list[Vote]:
    class Shop(AsyncShop):
        async def reserve(self, db: Any, number: int) -> None:  # type: ignore[override]
            await reserve(db)

    async def application() -> list[Vote]:
        async with pymongo.AsyncMongoClient[Any](server.url) as mongo:
            with closing(await asyncio.to_thread(Shop, "shop", mongo.shop, loop=asyncio.get_running_loop())) as shop:
                return [await asyncio.to_thread(shop.prepare, TxId.new(), 1) for _ in range(times)]

    return asyncio.run(application())


def test_task_that_outlives_reserve_cannot_write(server: Server) -> None:
    may_write, tasks = asyncio.Event(), list[asyncio.Task[None]]()

    async def write_later(db: Any) -> None:
        await may_write.wait()
        await db.audit.insert_one({})

    async def reserve(db: Any) -> None:
        if not tasks:  # asyncio.gather leaves such a task if another one fails
            tasks.append(asyncio.create_task(write_later(db)))
            raise VoteNo("sold out")
        may_write.set()
        await asyncio.wait(tasks)

    assert list(map(bool, vote_on(server, reserve, times=2))) == [False, True]
    assert isinstance(tasks[0].exception(), pymongo.errors.InvalidOperation)
    assert server.db.audit.count_documents({}) == 0


def test_conflict_that_another_task_hides_is_retried(server: Server) -> None:
    async def reserve(db: Any) -> None:
        await db.audit.insert_one({})

    with server.failing("insert", mode={"times": 5}, errorCode=251):  # what the task after the conflict receives
        assert all(vote_on(server, reserve))
    assert server.db.audit.count_documents({}) == 1


def test_conflict_in_bulk_write_of_client_is_retried(server: Server) -> None:
    async def reserve(db: Any) -> None:
        await db.client.bulk_write([pymongo.InsertOne({}, namespace="shop.audit")])

    with server.failing("bulkWrite", mode={"times": 1}, errorCode=112):
        assert all(vote_on(server, reserve))
    assert server.db.audit.count_documents({}) == 1


def test_cancelled_task_is_a_failure_of_the_function(server: Server) -> None:
    async def reserve(db: Any) -> None:
        (task := asyncio.create_task(asyncio.sleep(60))).cancel()
        await task

    assert "own tasks was cancelled" in vote_on(server, reserve)[0].reason

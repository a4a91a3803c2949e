"""Test the asynchronous participant on a test cluster: pytest test_async_stock.py."""

import asyncio

from async_stock import Stock
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from stock import Base, Item

from raftcoord import testing
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase


async def sell_twice(path):
    engine = create_async_engine(f"sqlite+aiosqlite:///{path}")
    sessions = async_sessionmaker(engine)
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    async with sessions.begin() as session:
        session.add(Item(name="tea", free=3))
    order = {"stock": {"item": "tea", "count": 2}}
    with testing.cluster() as cluster, cluster.client() as client:
        cluster.serve(lambda: Stock("stock", SqlAlchemyDatabase(sessions)), "stock")
        assert client.submit(order)
        assert not client.submit(order)
    async with sessions() as session:
        tea = await session.get_one(Item, "tea")
    await engine.dispose()
    return tea.free, tea.held


def test_refused_order_keeps_no_stock(tmp_path):
    assert asyncio.run(sell_twice(tmp_path / "stock.db")) == (1, 0)

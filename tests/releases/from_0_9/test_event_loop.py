"""An AsyncSession that waits for SQLite's write lock lets the other requests of its event loop run."""

import asyncio
import os
from pathlib import Path
from typing import Annotated, Any

import httpx
import pytest
from fastapi import Depends, FastAPI
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from raftcoord.fastapi import AsyncClient, AsyncSession, atomic, attach
from tests.releases.commits import RELEASE_0_8
from tests.releases.pairs import Pair


async def send_two_orders(do_overlap: bool) -> list[int]:
    """Return the statuses, and the number of stored orders."""
    os.environ["RAFTCOORD_URL"] = "none"
    path = Path.cwd() / "shop.db"
    engine = attach(create_async_engine(f"sqlite+aiosqlite:///{path}"), "shop", shared=True)
    app = FastAPI()

    async def get_session() -> Any:
        async with AsyncSession(engine, client=client, timeout=60) as session:
            yield session

    @app.post("/")
    @atomic(key="Idempotency-Key", scope=None, attempts=1)
    async def buy(session: Annotated[AsyncSession, Depends(get_session)]) -> None:
        await session.execute(text("INSERT INTO orders VALUES (1)"))
        for _ in range(1000):  # the holder of the lock needs many passes of the event loop, but little time
            await session.execute(text("SELECT 1"))

    async def order(key: str) -> int:
        return (await web.post("/", headers={"Idempotency-Key": key})).status_code

    async with engine.begin() as connection:
        await connection.exec_driver_sql("CREATE TABLE orders (n)")
    async with (
        AsyncClient.from_env(resources={"shop": f"sqlite:///{path}"}) as client,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as web,
    ):
        statuses = await asyncio.gather(*map(order, "ab")) if do_overlap else [await order(key) for key in "ab"]
    async with engine.begin() as connection:
        count = await connection.scalar(text("SELECT count(*) FROM orders"))
    await engine.dispose()
    return [*sorted(statuses), count]


@pytest.mark.slow("the earlier release waits five seconds for the lock")
def test_overlapping_orders_on_sqlite_succeed(pair: Pair) -> None:
    pair.changed(send_two_orders, True, before=[200, 503, 1], now=[200, 200, 2])
    pair.same(send_two_orders, False, result=[200, 200, 2], as_in=RELEASE_0_8)

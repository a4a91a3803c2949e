"""An AsyncSession that waits for SQLite's write lock lets the other requests of its event loop run."""

import asyncio
import os
import sqlite3
import sys
import time
from pathlib import Path
from typing import Annotated, Any

import httpx
from fastapi import Depends, FastAPI
from sqlalchemy import text
from sqlalchemy.ext.asyncio import create_async_engine

from raftcoord.fastapi import AsyncClient, AsyncSession, atomic, attach
from tests.support.new_process import NewProcess
from tests.support.until import async_until


async def send_two_orders(do_overlap: bool) -> list[int | str]:
    """Return the statuses, the number of stored orders, and whether the event loop was blocked."""
    statements: list[str] = []
    loop_state = "free"

    class TracedConnection(sqlite3.Connection):
        def __init__(self, *arguments: Any, **options: Any) -> None:
            super().__init__(*arguments, **options)
            self.set_trace_callback(statements.append)

    def notice_sleep(_frame: object, _event: str, function: object) -> None:
        nonlocal loop_state
        if function is time.sleep:
            loop_state = "blocked"

    os.environ["RAFTCOORD_URL"] = "none"
    path = Path.cwd() / "shop.db"
    options = {"factory": TracedConnection, "timeout": 60}
    engine = attach(create_async_engine(f"sqlite+aiosqlite:///{path}", connect_args=options), "shop", shared=True)
    has_lock = asyncio.Event()
    app = FastAPI()

    async def get_session() -> Any:
        async with AsyncSession(engine, client=client, timeout=60) as session:
            yield session

    @app.post("/")
    @atomic(key="Idempotency-Key", scope=None, attempts=1)
    async def buy(session: Annotated[AsyncSession, Depends(get_session)]) -> None:
        await session.execute(text("INSERT INTO orders VALUES (1)"))
        if do_overlap and not has_lock.is_set():  # keep the lock until the other order has waited for it
            statements.clear()
            has_lock.set()
            await async_until(lambda: statements.count("BEGIN IMMEDIATE") >= 2)

    async def order(key: str) -> int:
        return (await web.post("/", headers={"Idempotency-Key": key})).status_code

    async with engine.begin() as connection:
        await connection.exec_driver_sql("CREATE TABLE orders (n)")
    async with (
        AsyncClient.from_env(resources={"shop": f"sqlite:///{path}"}) as client,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as web,
    ):
        first = asyncio.create_task(order("a"))
        await (has_lock.wait() if do_overlap else first)
        sys.setprofile(notice_sleep)  # it sees only the calls in this thread
        statuses = await asyncio.gather(first, order("b"))
        sys.setprofile(None)
    async with engine.begin() as connection:
        count = await connection.scalar(text("SELECT count(*) FROM orders"))
    await engine.dispose()
    return [*statuses, count, loop_state]


def test_overlapping_orders_on_sqlite_do_not_block_the_loop(in_new_process: NewProcess) -> None:
    assert in_new_process(send_two_orders, True) == [200, 200, 2, "free"]
    assert in_new_process(send_two_orders, False) == [200, 200, 2, "free"]

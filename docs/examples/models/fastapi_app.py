"""Serve the stock from a FastAPI application: uvicorn fastapi_app:app."""

import asyncio
from contextlib import asynccontextmanager

from async_stock import Stock
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from stock import Base

from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase

engine = create_async_engine("sqlite+aiosqlite:///stock.db")
database = SqlAlchemyDatabase(async_sessionmaker(engine))


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    stop = serve_in_thread(lambda: Stock("stock", database), "stock")
    yield
    await asyncio.to_thread(stop)  # the running requests need the loop to finish
    await engine.dispose()


app = FastAPI(lifespan=lifespan)

"""SQLAlchemy sessions over the databases of a Shop."""

from typing import Any

import httpx
from sqlalchemy import NullPool, String, create_engine, make_url
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from raftcoord import AsyncClient
from raftcoord.fastapi import AsyncSession, Session, attach
from tests.databases.banks import Bank
from tests.steps.shop import Shop

_SYNC = {"postgresql": "postgresql+psycopg", "mariadb": "mysql+pymysql", "sqlite": "sqlite"}
_ASYNC = {"postgresql": "postgresql+asyncpg", "mariadb": "mysql+aiomysql", "sqlite": "sqlite+aiosqlite"}


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(String(20), primary_key=True)
    amount: Mapped[int] = mapped_column(default=7)


def web_client(app: Any) -> httpx.AsyncClient:
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")


def plain_engine_of(bank: Bank, *, is_async: bool = False, **options: Any) -> Any:
    url = make_url(bank.url).set(drivername=(_ASYNC if is_async else _SYNC)[bank.kind])
    return (create_async_engine if is_async else create_engine)(url, **{"poolclass": NullPool, **options})


def engine_of(bank: Bank, name: str) -> Any:
    return attach(plain_engine_of(bank), name)


def sessions_of(shop: Shop) -> Any:
    return sessionmaker(engine_of(shop.orders, "orders"), class_=Session, client=shop.client, timeout=60)


def async_sessions_of(shop: Shop, client: AsyncClient) -> Any:
    engine = plain_engine_of(shop.orders, is_async=True)
    return async_sessionmaker(attach(engine, "orders"), class_=AsyncSession, client=client, timeout=60)

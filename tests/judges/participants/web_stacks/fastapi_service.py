"""A FastAPI service whose views and participant share a repository, an engine and the server's event loop."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Annotated

from fastapi import Depends, FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from raftcoord.participants.database import DatabaseParticipant, VoteNo
from raftcoord.participants.serve import serve_in_thread
from raftcoord.participants.sqlalchemy import SqlAlchemyDatabase
from tests.judges.participants.replicated.bank import Part
from tests.judges.participants.web_stacks import service_setup

service_setup.configure_logging()
engine = create_async_engine(service_setup.read_url(), **service_setup.make_engine_options())
sessions = async_sessionmaker(engine)
is_web_request = ContextVar("is_web_request", default=False)
service_setup.separate_users(engine.sync_engine, is_web_request.get)


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


class Entry(Base):
    __tablename__ = "journal"
    id: Mapped[str] = mapped_column(primary_key=True, default=lambda: uuid.uuid4().hex)
    number: Mapped[int]
    what: Mapped[str]


class AccountRepository:
    def __init__(self, session: AsyncSession) -> None:
        self._session = session

    async def book(self, account_id: int, cents: int, number: int, what: str) -> None:
        account = await self._session.get_one(Account, account_id, with_for_update=True)
        account.cents += cents
        self._session.add(Entry(number=number, what=what))
        await self._session.commit()


class Bank(DatabaseParticipant):
    concurrency = 4

    async def reserve(self, session: AsyncSession, part: Part) -> None:
        await self._book(session, "reserve", part)
        if part["is_refused"]:  # after the repository's commit, which must be rolled back
            raise VoteNo("insufficient funds")

    async def confirm(self, session: AsyncSession, part: Part) -> None:
        await self._book(session, "confirm", part)

    async def cancel(self, session: AsyncSession, part: Part) -> None:
        await self._book(session, "cancel", part)

    async def _book(self, session: AsyncSession, call: str, part: Part) -> None:
        assert asyncio.get_running_loop() is app.state.loop, "the function does not run in the server's loop"
        cents = service_setup.compute_change(call, part)
        await AccountRepository(session).book(part["account"], cents, part["number"], call)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    app.state.loop = asyncio.get_running_loop()
    stop = serve_in_thread(lambda: Bank("alice", SqlAlchemyDatabase(sessions)), "alice")
    yield
    await asyncio.to_thread(stop)
    await engine.dispose()


async def open_session() -> AsyncIterator[AsyncSession]:
    is_web_request.set(True)
    async with sessions() as session:
        yield session


app = FastAPI(lifespan=lifespan)


@app.post("/accounts/{account_id}/deposits/{number}")
async def deposit(account_id: int, number: int, session: Annotated[AsyncSession, Depends(open_session)]) -> int:
    await AccountRepository(session).book(account_id, 1, number, "deposit")
    return number

"""The participant of stock.py, for SQLAlchemy's AsyncSession."""

from sqlalchemy.ext.asyncio import AsyncSession
from stock import Item

from raftcoord.participants.database import DatabaseParticipant, VoteNo


async def move(session: AsyncSession, name: str, free: int, held: int) -> Item:
    item = await session.get_one(Item, name, with_for_update=True)
    item.free += free
    item.held += held
    return item


class Stock(DatabaseParticipant):
    async def reserve(self, session: AsyncSession, line: dict) -> None:
        count = line["count"]
        item = await move(session, line["item"], free=-count, held=count)
        if item.free < 0:
            raise VoteNo("sold out")

    async def confirm(self, session: AsyncSession, line: dict) -> None:
        await move(session, line["item"], free=0, held=-line["count"])

    async def cancel(self, session: AsyncSession, line: dict) -> None:
        await move(session, line["item"], free=line["count"], held=-line["count"])

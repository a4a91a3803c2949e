"""The models and the participant of docs/guides/models.md, for SQLAlchemy's Session."""

from sqlalchemy import String
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from raftcoord.participants.database import DatabaseParticipant, VoteNo


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "items"
    name: Mapped[str] = mapped_column(String(40), primary_key=True)
    free: Mapped[int]
    held: Mapped[int] = mapped_column(default=0)


class Stock(DatabaseParticipant):
    def reserve(self, session: Session, line: dict) -> None:
        item = session.get_one(Item, line["item"], with_for_update=True)
        if item.free < line["count"]:
            raise VoteNo("sold out")
        item.free -= line["count"]
        item.held += line["count"]

    def confirm(self, session: Session, line: dict) -> None:
        item = session.get_one(Item, line["item"], with_for_update=True)
        item.held -= line["count"]

    def cancel(self, session: Session, line: dict) -> None:
        item = session.get_one(Item, line["item"], with_for_update=True)
        item.free += line["count"]
        item.held -= line["count"]

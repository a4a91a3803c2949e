"""Holds a unit with a step, and needs one ``Stock`` row per item.

The step decrements the counter and commits immediately, through its own engine, which you do not attach. If you adapt
this code, keep these properties:

- The step has its own connection. Otherwise a kill rolls back the hold, the retry reuses its result, and one unit sells
  twice.
- That connection has its own pool. Otherwise requests take all connections, and their steps wait for one.
- The counter has its own table, which the request neither locks nor references with a foreign key. Otherwise the step
  waits for its own request.
- The undo keeps the ``Hold`` row. Otherwise a delayed call that arrives after its undo takes a unit permanently.
- A sold-out step returns a value instead of raising ``Refused``. Otherwise its undo keeps failing after a kill.
"""

from db import URL, Base
from sqlalchemy import String, create_engine, update
from sqlalchemy.orm import Mapped, Session, mapped_column

import raftcoord

holds_engine = create_engine(URL, isolation_level="READ COMMITTED", pool_pre_ping=True)


class Stock(Base):
    __tablename__ = "stock"
    item: Mapped[int] = mapped_column(primary_key=True)
    amount: Mapped[int]


class Hold(Base):
    __tablename__ = "holds"
    key: Mapped[str] = mapped_column(String(100), primary_key=True)
    item: Mapped[int]
    count: Mapped[int]
    taken: Mapped[bool]


@raftcoord.step
def reserve(key, item, count=1):
    with Session(holds_engine) as db, db.begin():
        hold = db.get(Hold, key)
        if hold is None:
            stock = update(Stock).where(Stock.item == item, Stock.amount >= count)
            changed = db.execute(stock.values(amount=Stock.amount - count)).rowcount
            hold = Hold(key=key, item=item, count=count, taken=changed == 1)
            db.add(hold)
        return key if hold.taken else ""


@reserve.undo
def release(key, hold_key):
    with Session(holds_engine) as db, db.begin():
        hold = db.get(Hold, hold_key, with_for_update=True)
        if hold and hold.taken:
            hold.taken = False
            stock = update(Stock).filter_by(item=hold.item)
            db.execute(stock.values(amount=Stock.amount + hold.count))


def take_unit(session, item, count=1):
    return bool(session.step(reserve, item, count))

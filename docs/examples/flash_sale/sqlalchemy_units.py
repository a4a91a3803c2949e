"""One row per unit, with SQLAlchemy. `Base` is your own; in Flask, it is `db.Model`."""

from db import Base
from sqlalchemy import select
from sqlalchemy.orm import Mapped, mapped_column


class Unit(Base):
    __tablename__ = "units"
    id: Mapped[int] = mapped_column(primary_key=True)
    item: Mapped[int] = mapped_column(index=True)


def take_unit(session, item, count=1):
    free = select(Unit).filter_by(item=item).with_for_update(skip_locked=True)
    units = session.scalars(free.limit(count)).all()
    if len(units) < count:
        return False
    for unit in units:
        session.delete(unit)
    session.flush()
    return True

"""A checkout over two databases and a service: the customer pays, the order is stored and a parcel leaves, or
nothing happens.

export RAFTCOORD_URL=raftcoord://... BILLING_URL=postgresql+psycopg://... SHOP_URL=mysql+pymysql://...
uvicorn --factory checkout:create_app

The service is ../stock.mjs, in Node.js. It takes part as the participant "stock":

node stock.mjs 8081 stock.log
raftcoord participant http stock --url http://127.0.0.1:8081/tcc
"""

import os
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Request
from sqlalchemy import String, create_engine, update
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from raftcoord.fastapi import Client, Refused, Session, atomic, attach

PRICES = {"tea": 300, "coffee": 400}


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    name: Mapped[str] = mapped_column(String(40), primary_key=True)
    cents: Mapped[int]


class Order(Base):
    __tablename__ = "orders"
    parcel: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    customer: Mapped[str] = mapped_column(String(40))
    item: Mapped[str] = mapped_column(String(40))


class CannotPay(Refused):
    status = 402


def get_session(request: Request):
    with request.app.state.sessions() as session:
        yield session


@atomic()
def checkout(customer: str, item: str, session: Annotated[Session, Depends(get_session)]):
    if item not in PRICES:
        raise Refused("this item is not for sale")
    can_pay = (Account.name == customer) & (Account.cents >= PRICES[item])
    if not session.execute(update(Account).where(can_pay).values(cents=Account.cents - PRICES[item])).rowcount:
        raise CannotPay("not enough money")
    parcel = session.call("stock", {"name": item, "amount": 1})["parcel"]
    session.add(Order(parcel=parcel, customer=customer, item=item))
    return {"paid": PRICES[item], "parcel": parcel}


@asynccontextmanager
async def lifespan(app: FastAPI):
    urls = {"billing": os.environ["BILLING_URL"], "shop": os.environ["SHOP_URL"]}
    billing, shop = (attach(create_engine(url), name) for name, url in urls.items())
    binds = {Account: billing, Order: shop}
    with Client.from_env(resources=urls, worker=True) as client:
        app.state.sessions = sessionmaker(class_=Session, client=client, timeout=10, binds=binds)
        yield
    for engine in binds.values():
        engine.dispose()


def create_app() -> FastAPI:
    app = FastAPI(lifespan=lifespan)
    app.post("/checkout", status_code=201)(checkout)
    return app

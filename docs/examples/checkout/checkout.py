"""A checkout over two databases and a service: the customer pays, the order is stored and a parcel leaves, or
nothing happens.

BILLING_URL=postgresql+psycopg://... SHOP_URL=mysql+pymysql://... uvicorn --factory checkout:app_of_the_environment

The service is ../stock.mjs, in Node.js. It takes part as the participant "stock":

node stock.mjs 8081 stock.log
raftcoord participant http stock --url http://127.0.0.1:8081/tcc
"""

import os
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from sqlalchemy import String, create_engine, update
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from raftcoord import Client
from raftcoord.integrations.http import NOT_COMMITTED, answer
from raftcoord.integrations.sqlalchemy import Session, attach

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


def transaction(request: Request):
    with request.app.state.sessions.begin() as session:
        yield session


def checkout(customer: str, item: str, session: Annotated[Session, Depends(transaction, scope="function")]):
    if item not in PRICES:
        raise HTTPException(404, "there is no such item")
    can_pay = (Account.name == customer) & (Account.cents >= PRICES[item])
    if not session.execute(update(Account).where(can_pay).values(cents=Account.cents - PRICES[item])).rowcount:
        raise HTTPException(402, "not enough money")
    parcel = session.call("stock", {"name": item, "amount": 1})["parcel"]
    session.add(Order(parcel=parcel, customer=customer, item=item))
    return {"paid": PRICES[item], "parcel": parcel}


def outcome(txid: str, request: Request):
    """Where a customer is sent whose order is in doubt."""
    return {"state": str(request.app.state.client.status(txid).state)}


def create_app(cluster: str, billing_url: str, shop_url: str) -> FastAPI:
    @asynccontextmanager
    async def lifespan(app: FastAPI):
        binds = {Account: attach(create_engine(billing_url), "billing"), Order: attach(create_engine(shop_url), "shop")}
        with Client.from_config(cluster) as app.state.client:
            app.state.sessions = sessionmaker(class_=Session, client=app.state.client, timeout=10, binds=binds)
            yield
        for engine in binds.values():
            engine.dispose()

    app = FastAPI(lifespan=lifespan)
    app.post("/checkout", status_code=201)(checkout)
    app.get("/transactions/{txid}")(outcome)
    for kind in NOT_COMMITTED:
        app.add_exception_handler(kind, lambda request, error: JSONResponse(*answer(error, ask="/transactions/")))
    return app


def app_of_the_environment() -> FastAPI:
    return create_app("cluster.yaml", os.environ["BILLING_URL"], os.environ["SHOP_URL"])

"""A shop with FastAPI, SQLModel and Stripe. docs/guides/payments.md shows how to run it."""

import os
from contextlib import asynccontextmanager
from typing import Annotated

import sqlmodel
import stripe
from fastapi import Depends, FastAPI
from payments import charge
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import sessionmaker
from sqlmodel import Field, SQLModel

import raftcoord.fastapi
from raftcoord.fastapi import Client, Refused, atomic, attach

stripe.api_key = os.environ["STRIPE_API_KEY"]
stripe.api_base = os.environ["STRIPE_API_BASE"]
URL = os.environ.get("DATABASE_URL", "sqlite:///tickets.db")
DIRECT_URL = os.environ.get("DIRECT_DATABASE_URL", URL)  # the same database, without PgBouncer


class Session(sqlmodel.Session, raftcoord.fastapi.Session):
    pass


class Ticket(SQLModel, table=True):
    seat: str = Field(primary_key=True)
    payment: str


class Purchase(SQLModel):
    seat: str
    payment_method: str


engine = attach(sqlmodel.create_engine(URL), "tickets")
sessions = sessionmaker(engine, class_=Session, timeout=30)


def get_session():
    with sessions() as session:
        yield session


@asynccontextmanager
async def lifespan(app):
    SQLModel.metadata.create_all(engine)
    with Client.local("raftcoord-data", {"tickets": DIRECT_URL}, worker=True) as client:
        sessions.configure(client=client)
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/tickets", status_code=201)
@atomic(key="Idempotency-Key", scope=None)
def buy(purchase: Purchase, session: Annotated[Session, Depends(get_session)]) -> Ticket:
    ticket = Ticket(seat=purchase.seat, payment=session.step(charge, purchase.payment_method, 950))
    session.add(ticket)
    try:
        session.flush()
    except IntegrityError:
        raise Refused("this seat is taken") from None
    return ticket

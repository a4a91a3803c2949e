"""The payment service. Every item costs one credit."""

from common import Database, Order, app
from sqlalchemy import text

from raftcoord.fastapi import Refused, atomic


class CannotPay(Refused):
    status = 402


@app.post("/")
@atomic(join=True)
def pay(order: Order, session: Database):
    update = text("UPDATE accounts SET amount = amount - :count WHERE name = :customer AND amount >= :count")
    if not session.execute(update, order.model_dump()).rowcount:
        raise CannotPay(f"{order.customer} cannot pay")
    session.execute(text("INSERT INTO payments VALUES (:id, :count)"), order.model_dump())

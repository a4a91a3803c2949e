import os

from model import Address, User
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

import raftcoord
from raftcoord.integrations.sqlalchemy import Session, attach

urls = {"billing": os.environ["BILLING_URL"], "orders": os.environ["ORDERS_URL"]}
billing = attach(create_engine(urls["billing"]), "billing")
orders = attach(create_engine(urls["orders"]), "orders")
client = raftcoord.Client.from_env(resources=urls, worker=True)
binds = {User: billing, Address: orders}
sessions = sessionmaker(class_=Session, client=client, timeout=10, binds=binds)


def sign_up(session: Session) -> None:
    address = Address(email_address="s@example.org")
    session.add(User(name="spongebob", addresses=[address]))


with sessions() as session:
    session.run(sign_up)
print(session.txid, session.outcome)

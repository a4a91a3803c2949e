"""Sends one request with a key to a FastAPI endpoint, and prints the response and whether the endpoint ran.

The database is the only resource of a cluster.yaml, and must be a SQLite file.
"""

import json
from typing import Any
from uuid import uuid4

from fastapi import FastAPI, Response
from fastapi.testclient import TestClient
from pydantic import BaseModel
from sqlalchemy import create_engine
from sqlalchemy.orm import sessionmaker

from raftcoord.config import Config
from raftcoord.fastapi import Client, Session, atomic, attach

KEY = "6f1c1f0e-5d0b-4c57-9a53-0c2b7d1e8a44"
orders: list[str] = []


class Cart(BaseModel):
    item: str


def buy(session: Session, cart: Cart, response: Response) -> Any:
    orders.append(str(uuid4()))
    response.headers["Location"] = f"/orders/{orders[-1]}"
    return {"order": orders[-1], "item": cart.item}


def main(config: str) -> None:
    (home,) = Config.load(config).resources
    engine = create_engine(home.url())
    attach(engine, home.name)
    with Client.from_config(config, resources={home.name: home.url()}, worker=False) as client:
        sessions = sessionmaker(engine, class_=Session, client=client, timeout=60)
        app = FastAPI()
        app.post("/orders", status_code=201)(atomic(sessions, key="Idempotency-Key", scope=lambda: "ann")(buy))
        headers = {"Idempotency-Key": KEY, "Content-Type": "application/json"}
        response = TestClient(app).post("/orders?shop=1", content='{"item": "tea"}', headers=headers)
    received = [response.status_code, response.headers.get("Location"), response.text]
    print(json.dumps({"has_run": bool(orders), "response": received}))

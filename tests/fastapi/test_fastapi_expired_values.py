"""A listener for ``after_commit`` can read the objects that an endpoint has committed."""

import os
from pathlib import Path
from typing import Any

from tests.support.new_process import NewProcess


def order(end: str) -> list[Any]:
    from fastapi import Depends, FastAPI
    from fastapi.testclient import TestClient
    from sqlalchemy import Column, Integer, create_engine, event, orm

    from raftcoord.fastapi import Client, Session, atomic, attach

    base: Any = orm.declarative_base()
    item = type("Item", (base,), {"__tablename__": "items", "id": Column(Integer, primary_key=True)})(id=7)
    os.environ["RAFTCOORD_URL"], url = "none", f"sqlite:///{Path.cwd()}/shop.db"
    base.metadata.create_all(engine := attach(create_engine(url), "orders"))
    app, seen = FastAPI(), []
    with Client.from_env(resources={"orders": url}) as client, Session(engine, client=client) as made:
        event.listen(made, "after_commit", lambda _: seen.append(item.id))
        dependency = Depends(lambda: made)

        @app.post("/")
        @atomic()
        def buy(session: Any = dependency) -> None:
            session.add(item)
            getattr(session, end)()

        return [TestClient(app, raise_server_exceptions=False).post("/").status_code, seen]


def test_listener_reads_what_the_endpoint_committed(in_new_process: NewProcess) -> None:
    assert in_new_process(order, "commit") == [200, [7]]
    assert in_new_process(order, "flush") == [200, [7]]

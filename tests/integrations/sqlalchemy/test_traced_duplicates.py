"""A double click on an engine that OpenTelemetry traces."""

import os
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from opentelemetry.instrumentation.sqlalchemy import SQLAlchemyInstrumentor
from sqlalchemy import create_engine, event, text

from raftcoord import Client
from raftcoord.integrations.sqlalchemy import Session, attach
from tests.support.new_process import NewProcess


def click_twice(url: str) -> dict[str, Any]:
    def buy(session: Session) -> None:
        tenants.append("acme")
        if len(tenants) == 1:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(click, 0.5).exception()
        session.execute(text("SELECT 1"))

    def click(timeout: float) -> None:
        with Session(engine, client=client, timeout=timeout) as session:
            session.run(buy, key="order-1", attempts=1)

    os.environ["RAFTCOORD_URL"], tenants, seen = "none", list[str](), list[str]()
    engine = attach(create_engine(url.replace("://", "+psycopg://")), "shop")
    SQLAlchemyInstrumentor().instrument(engine=engine, skip_dep_check=True)
    event.listen(engine, "checkout", lambda *_: seen.append(tenants[0]))
    with Client.from_env(resources={"shop": url}) as client:
        click(60)
    return {"runs": len(tenants), "tenant": seen[0]}


@pytest.mark.slow("it starts a program with OpenTelemetry")
def test_duplicate_waits_and_listener_gets_the_tenant(in_new_process: NewProcess, postgresql: Any) -> None:
    assert in_new_process(click_twice, postgresql) == {"runs": 1, "tenant": "acme"}

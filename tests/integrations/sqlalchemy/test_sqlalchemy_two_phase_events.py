"""A branch fires SQLAlchemy's two-phase events and its plain events."""

from contextlib import suppress
from functools import partial
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine

from raftcoord import Aborted, testing
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from tests.support.new_process import NewProcess


def end_in_each_way(session: Any, orders: Engine, stock: Engine, names: list[str]) -> list[str]:
    """Return the events of each transaction. Listeners on the engine and on its class must see the same."""

    def record(target: Any, name: str, connection: Any, *arguments: Any) -> None:
        if connection.engine is stock:
            seen[target].append(name.removesuffix("_twophase") + "".join(f":{each}" for each in arguments[1:]))

    with orders.begin() as connection:
        connection.execute(text("CREATE TABLE IF NOT EXISTS seats (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
        connection.execute(text("DELETE FROM seats"))
    seen: dict[Any, list[str]] = {stock: [], Engine: []}
    for target in seen:
        for name in names:
            event.listen(target, name, partial(record, target, name))
    if "commit" in names:
        event.listen(session, "after_commit", lambda _: [each.append("after_commit") for each in seen.values()])
    found = []
    for end in (session.commit, session.commit, session.rollback, session.close, session.invalidate):
        session.execute(text("INSERT INTO seats VALUES (1)"))
        session.execute(text("UPDATE accounts SET amount = amount - 1"), bind_arguments={"bind": stock})
        with suppress(Aborted):
            end()
        assert seen[stock] == seen[Engine]
        found.append(" ".join(seen[stock]))
        seen = {stock: [], Engine: []}
    orders.dispose()
    stock.dispose()
    return found


async def listen(orders: str, stock: str, names: list[str]) -> list[list[str]]:
    def create_engines(create: Any) -> list[Any]:
        return [attach(create(url.replace("://", "+psycopg://")), name) for name, url in urls.items()]

    urls = {"orders": orders, "stock": stock}
    with testing.cluster(urls) as cluster:
        first, second = create_engines(create_engine)
        blocking = end_in_each_way(Session(first, client=cluster.client()), first, second, names)
        first, second = create_engines(create_async_engine)
        async with cluster.async_client() as client, AsyncSession(first, client=client) as session:
            return [blocking, await session.run_sync(end_in_each_way, first.sync_engine, second.sync_engine, names)]


@pytest.mark.slow("it starts two programs")
def test_registered_listeners_fire(in_new_process: NewProcess, postgresql: Any) -> None:
    names = [f"{each}_twophase" for each in ("begin", "prepare", "commit", "rollback")]
    events = ["begin prepare commit:True", "begin prepare rollback:True", *["begin rollback:False"] * 3]
    assert in_new_process(listen, postgresql, postgresql, names) == [events] * 2
    events = ["commit after_commit", "commit", *["rollback"] * 3]  # the second transaction aborts after its event
    assert in_new_process(listen, postgresql, postgresql, ["commit", "rollback"]) == [events] * 2

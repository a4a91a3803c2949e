"""Keys, arguments and results stay out of the SQL text that PostgreSQL and tracers receive."""

from contextlib import AsyncExitStack, closing
from typing import Any

import asyncpg
import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from raftcoord import Aborted, AsyncClient, Client, TxId
from raftcoord.config import Config
from raftcoord.databases.failures import as_aborted
from raftcoord.integrations.sqlalchemy import AsyncSession, Session, attach
from raftcoord.outbox.messages import ensure_tables
from tests.databases.banks import PostgreSqlBank
from tests.databases.connections import maybe_await
from tests.databases.pooler import Pooler
from tests.steps.provider import Provider, charge, confirm
from tests.support.until import until

SECRET = "secret \N{TEACUP WITHOUT HANDLE} 100%s $1 ' \\"
RECORD = (
    "CREATE TABLE received (query text); CREATE FUNCTION record() RETURNS trigger LANGUAGE plpgsql AS "
    "'BEGIN INSERT INTO received VALUES (current_query()); RETURN NULL; END'"
)


def buy(session: Any) -> str:
    session.step(charge, SECRET, 5)
    session.after_commit(confirm, SECRET)
    session.publish("orders", SECRET, {"token": SECRET})
    return SECRET


def find_leaks(statements: list[str]) -> list[str]:
    assert statements
    return [sql for sql in statements if "secret" in sql or b"secret".hex() in sql]


@pytest.mark.parametrize("is_pooled", [False, True])
@pytest.mark.parametrize("name", ["psycopg", "psycopg_async", "asyncpg"])
async def test_values_are_not_in_sql(
    config: Config, pg: PostgreSqlBank, provider: Provider, name: str, is_pooled: bool
) -> None:
    def trace(connection: Any, _: object) -> None:
        connection.driver_connection.add_query_logger(lambda record: traced.append(record.query))

    async def order(number: int) -> None:
        work = buy if name == "psycopg" else lambda each: each.run_sync(buy)
        for _ in range(2):
            assert await maybe_await(session.run(work, key=f"{SECRET}{number}", operation="buy", attempts=1)) == SECRET

    url, options, traced, resources = pg.url, dict[str, Any](), list[str](), {"orders": pg.url}
    ensure_tables(pg.other)
    async with AsyncExitStack() as stack:
        if is_pooled:
            until((pooler := stack.enter_context(closing(Pooler(pg.server)))).is_ready)
            url = pooler.url(pg.database)
        if name == "asyncpg":
            options = {"prepared_statement_cache_size": 0, "prepared_statement_name_func": lambda: ""}
            options["statement_cache_size"] = 0 if is_pooled else 100
        create: Any = create_engine if name == "psycopg" else create_async_engine
        engine = attach(create(url.replace("://", f"+{name}://"), connect_args=options), "orders")
        stack.push_async_callback(lambda: maybe_await(engine.dispose()))
        if name == "psycopg":
            client: Any = stack.enter_context(Client.from_config(config, resources=resources))
        else:
            client = await stack.enter_async_context(AsyncClient.from_config(config, resources=resources))
        session: Any = (Session if name == "psycopg" else AsyncSession)(engine, client=client, timeout=60)
        if name == "asyncpg":
            event.listen(engine.sync_engine, "connect", trace)
        for number in range(9):
            await order(number)
        pg.sql(RECORD)
        for table in ("rc_keys", "rc_steps", "rc_tasks", "rc_outbox"):
            pg.sql(f"CREATE TRIGGER record AFTER INSERT OR UPDATE ON raftcoord.{table} EXECUTE FUNCTION record()")
        await order(9)
    assert len(provider.paid) == 10
    assert name != "asyncpg" or not find_leaks(traced)
    assert not find_leaks([sql for (sql,) in pg.sql("SELECT query FROM received")])


async def test_asyncpg_stores_text_that_its_encoding_lacks(config: Config, pg: PostgreSqlBank) -> None:
    async def work(tx: Any) -> str:
        await tx.enlist(connection, "orders")
        return SECRET

    connection = await asyncpg.connect(pg.url, server_settings={"client_encoding": "LATIN1"})
    async with AsyncClient.from_config(config, resources={"orders": pg.url}) as client:
        for number in range(15):
            assert await client.run(work, key=f"{SECRET}{number}", timeout=60) == SECRET
    await connection.close()


def test_asyncpg_error_about_a_parameter_is_also_aborted() -> None:
    error = as_aborted(Aborted(TxId.new(), "invalid value"), asyncpg.DataError("invalid value"))
    assert isinstance(error, Aborted)
    assert isinstance(error, asyncpg.DataError)

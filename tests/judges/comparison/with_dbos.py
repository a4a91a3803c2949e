"""The shop as DBOS workflows, with the fewest steps that keep its books correct.

The request's key is the workflow id, and SQL runs in datasource transactions, which commit exactly once. Workflows are
called directly, without a queue. The mail is the last step, which costs less than a child workflow.

Two defaults are changed to match raftcoord's side, both in favour of DBOS: transactions are READ COMMITTED instead of
SERIALIZABLE, and the pool does not ping a connection before each use.
"""

import os
from collections.abc import Callable
from types import SimpleNamespace

from dbos import DBOS, DBOSConfig, SetWorkflowID, SQLAlchemyDatasource
from sqlalchemy import text

from tests.judges.comparison.shop import PRICE_CENTS, Provider, change_stock, create_pooled_engine, insert_entry


def create_shop(urls: list[str], pool_size: int, provider: Provider) -> SimpleNamespace:
    config: DBOSConfig = {
        "name": "shop",
        "system_database_url": urls[0],
        "sys_db_pool_size": pool_size + 20,
        "db_engine_kwargs": {"pool_pre_ping": False},
        "executor_id": str(os.getpid()),
        "application_version": "1",
        "enable_otlp": False,
        "log_level": "WARNING",
    }
    DBOS(config=config)
    sources = [SQLAlchemyDatasource.create(url, engine=create_pooled_engine(url, pool_size)) for url in urls]
    first, second = sources[0], sources[-1]

    def provider_key() -> str:
        return f"{DBOS.workflow_id}-{DBOS.step_id}"

    @DBOS.step()
    def charge(card: str, cents: int) -> str | None:
        return provider.charge(provider_key(), card, cents)

    @DBOS.step()
    def refund(charge_id: str) -> None:
        provider.refund(provider_key(), charge_id)

    @DBOS.step()
    def confirm(order: str) -> None:
        provider.mail(provider_key(), order)

    @first.transaction(isolation_level="READ COMMITTED")
    def take(key: str, row: int, amount: int, charge_id: str | None) -> bool:
        if is_taken := change_stock(first.sql_session(), row, -amount):
            insert_entry(first.sql_session(), key, row, -amount, charge_id)
        return is_taken

    @first.transaction(isolation_level="READ COMMITTED")
    def give_back(key: str, row: int, amount: int) -> None:
        change_stock(first.sql_session(), row, amount)
        first.sql_session().execute(text("DELETE FROM entries WHERE key = :key"), {"key": key})

    @first.transaction(isolation_level="READ COMMITTED")
    def reserve(item: int) -> bool:
        return change_stock(first.sql_session(), item, -1)

    @first.transaction(isolation_level="READ COMMITTED")
    def store_order(key: str, item: int, charge_id: str) -> None:
        insert_entry(first.sql_session(), key, item, -1, charge_id)

    @second.transaction(isolation_level="READ COMMITTED")
    def credit(key: str, account: int, cents: int) -> bool:
        if exists := change_stock(second.sql_session(), account, cents):
            insert_entry(second.sql_session(), key, account, cents)
        return exists

    @DBOS.workflow()
    def order_charge_first(key: str, item: int, card: str) -> bool:
        if (charge_id := charge(card, PRICE_CENTS)) is None:
            return False
        if not take(key, item, 1, charge_id):
            refund(charge_id)
            return False
        confirm(key)
        return True

    @DBOS.workflow()
    def order_stock_first(key: str, item: int, card: str) -> bool:
        if not reserve(item):
            return False
        if (charge_id := charge(card, PRICE_CENTS)) is None:
            give_back(key, item, 1)
            return False
        store_order(key, item, charge_id)
        confirm(key)
        return True

    @DBOS.workflow()
    def transfer(key: str, source: int, target: int, cents: int) -> bool:
        if not take(key, source, cents, None):
            return False
        if not credit(key, target, cents):
            give_back(key, source, cents)
            return False
        return True

    def once_per_key(workflow: Callable[..., bool]) -> Callable[..., bool]:
        def request(key: str, *arguments: object) -> bool:
            with SetWorkflowID(key):
                return workflow(key, *arguments)

        return request

    DBOS.launch()
    return SimpleNamespace(
        order_charge_first=once_per_key(order_charge_first),
        order_stock_first=once_per_key(order_stock_first),
        order_unit=once_per_key(order_stock_first),  # a workflow holds no lock, so a counter is enough
        transfer=once_per_key(transfer),
    )
